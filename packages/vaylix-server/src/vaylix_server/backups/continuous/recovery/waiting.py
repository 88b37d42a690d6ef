"""Waits until a backup has the writes that were acknowledged before a command began."""

from __future__ import annotations

import time
from math import ceil
from typing import TYPE_CHECKING, Final

from vaylix_server.backups.continuous.catalog import databases_in, time_text
from vaylix_server.backups.continuous.recovery.restore import read_heads

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.files import BackupFiles


# For a slow upload, and for an idle cluster, whose times lag by two election timeouts.
# Not Final: tests lower it.
GRACE_MS = 10_000
# Each poll lists the folder, which can take a hundred requests.
_POLLS_PER_WAIT: Final = 20


def await_upload(
    files: BackupFiles,
    database: Database,
    chain: str | None,
    begun_ms: int,
    note: Callable[[str], None],
) -> tuple[Database, bool]:
    """Return the database as it was last listed, and whether it has reached `begun_ms`.

    Blocks for up to two uploads and `GRACE_MS`, and only while a node has announced another upload.
    """
    first = latest = database.only(chain)
    if not (seconds := _wait_ms(first, begun_ms) / 1000):
        return database, False
    note(
        f"the backup ends at {time_text(end_ms(first))}; waiting up to {ceil(seconds)} s for the "
        "next upload. With --to-time, the export does not wait"
    )
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and _wait_ms(latest, begun_ms):
        time.sleep(seconds / _POLLS_PER_WAIT)
        listed = databases_in(files.list(f"{database.name}/"), files.key)
        if database.name not in listed:
            break
        database = read_heads(files, listed[database.name])
        latest = database.only(chain)
        if _reaches(latest, first, begun_ms):
            return database, True
    return database, False


def end_ms(database: Database) -> int:
    """Return the time up to which the newest state has all entries."""
    chains = database.serving(None).chains.values()
    return max((chain.last_piece.time_ms for chain in chains), default=0)


def _wait_ms(database: Database, begun_ms: int) -> int:
    """Return how long an upload may take to come; 0 if all nodes have stopped or were overdue."""
    return max(
        (
            head.next_within_ms + GRACE_MS
            for head in database.serving(None).heads.values()
            if head.next_within_ms
            and begun_ms < head.created_at_ms + head.next_within_ms + GRACE_MS
        ),
        default=0,
    )


def _reaches(latest: Database, first: Database, begun_ms: int) -> bool:
    # Only a new piece counts, since the time of the log may be ahead of this machine's clock.
    known = {chain.last_piece for chain in first.chains.values()}
    pieces = {chain.last_piece for chain in latest.serving(None).chains.values()}
    return any(piece.time_ms >= begun_ms for piece in pieces - known)
