"""Waits until a backup has the writes up to a recent time."""

from __future__ import annotations

import time
from math import ceil
from typing import TYPE_CHECKING, Final

from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.catalog import databases_in
from vaylix_server.backups.continuous.recovery.restore import read_heads
from vaylix_server.backups.continuous.recovery.shortfalls import wait_ms

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.files import BackupFiles


# Each poll lists the folder, which can take a hundred requests.
_POLLS_PER_WAIT: Final = 20


def await_upload(
    files: BackupFiles,
    chain: str | None,
    begun_ms: int,
    note: Callable[[str], None],
    database: Database,
    until_ms: int,
) -> tuple[Database, bool]:
    """Return the database as it was last listed, and whether it has reached `until_ms`.

    Blocks for up to two uploads and `GRACE_MS`, and only while a node has announced another upload.
    """
    first = latest = database.only(chain)
    seconds = wait_ms(first, begun_ms) / 1000
    note(
        f"the backup ends at {time_text(first.end_ms)}; waiting up to {ceil(seconds)} s for the "
        "next upload"
    )
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and wait_ms(latest, begun_ms):
        time.sleep(seconds / _POLLS_PER_WAIT)
        listed = databases_in(files.list(f"{database.name}/"), files.key)
        if database.name not in listed:
            break
        database = read_heads(files, listed[database.name])
        latest = database.only(chain)
        if _reaches(latest, first, until_ms):
            return database, True
    return database, False


def _reaches(latest: Database, first: Database, until_ms: int) -> bool:
    # Only a new piece counts, since the time of the log may be ahead of this machine's clock.
    known = {chain.last_piece for chain in first.chains.values()}
    pieces = {chain.last_piece for chain in latest.serving(None).chains.values()}
    return any(piece.time_ms >= until_ms for piece in pieces - known)
