"""The changes of users that a backup holds after a restored time.

It reads the beginning of the newest base and the pieces after that base, and replays no key.
"""

from __future__ import annotations

import math
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from vaylix_server.backups.continuous.names import is_cluster
from vaylix_server.backups.continuous.recovery.choice import lifetimes
from vaylix_server.backups.continuous.recovery.restore import (
    needed_files,
    read_batches,
    read_databases,
)
from vaylix_server.state.user_replay import UNREADABLE, UserReplay, undone_changes

if TYPE_CHECKING:
    from vaylix_server.backups.continuous.catalog import Database, Route
    from vaylix_server.backups.continuous.recovery.fetching import RetryingFiles
    from vaylix_server.backups.continuous.recovery.restore import Restored


def undone_in_backup(
    files: RetryingFiles, restored: Restored, chain: str | None, seconds_max: float
) -> list[str]:
    """Return `undone_changes` for a restore to a time, reading for about `seconds_max`."""
    newest = restored.database.only(chain).serving(None)
    replay, is_complete = UserReplay(), False
    replay.machine.access.replace_with(restored.machine.access)
    replay.machine.maintenance_reason = restored.machine.maintenance_reason
    files.deadline = time.monotonic() + seconds_max
    with suppress(*UNREADABLE):
        if (route := newest.route_to(None, 0)) is not None:
            has_all = _follow(files, restored, newest, route, replay) >= newest.last_index
            # A database from an earlier restore has changes of its own.
            is_complete = has_all and not any(
                name != newest.name and newest.name in life.ancestry
                for name, life in lifetimes(read_databases(files)).items()
            )
    files.deadline = math.inf
    return undone_changes(restored.machine.access, replay.machine.access, is_complete=is_complete)


def _follow(
    files: RetryingFiles, restored: Restored, database: Database, route: Route, replay: UserReplay
) -> int:
    """Bring the replay from the restored state to the end of a route; return its last entry."""
    (base, size), *pieces = needed_files(database, route).items()
    index = restored.machine.last_applied
    # A single server can go back at a start, which begins another chain.
    is_same_history = is_cluster(database.name) or base.chain == restored.chain
    if base.last_index > index or not is_same_history:
        with files.open(base, size) as reader:
            replay.machine.maintenance_reason = None
            replay.note_snapshot(reader.chunks())
        index = base.last_index
    later = [each for each in pieces if each[0].last_index > index]
    with closing(read_batches(files, later)) as batches:
        for batch in batches:
            if time.monotonic() > files.deadline:
                break
            if batch.last_index > index:
                replay.note_batch(batch)
                index = batch.last_index
    return index
