"""The entries between the end of the backup and the first base of a new chain.

A node applies entries after its last upload, and again before the snapshot of its next start. The
new chain uploads them as *backfills*. Without such entries, an empty one covers the downtime.

Backfills precede the first piece. A chain counts only with a piece, so after an interruption the
next chain finds the same end of the backup, and repeats them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.backups.continuous.names import is_cluster
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.backups.continuous.source import Entries, NodeSource


async def first_missing_index(
    source: NodeSource, end: FileName | None, base: FileName
) -> int | None:
    """Return the entry after the last piece of the backup; None unless the log continues it.

    After a start from a copy, the log can have other entries at the same indexes. Their times then
    disagree with that of the piece.
    """
    if end is None or end.last_index > base.last_index or end.time_ms >= base.time_ms:
        return None
    last_ms = await _time_of(source, end.last_index)
    if last_ms is not None and last_ms > end.time_ms + 1:
        return None
    # A member that lagged may have named too late a time.
    if end.last_index < base.last_index and not is_cluster(end.database):
        next_ms = await _time_of(source, end.last_index + 1)
        if next_ms is None or next_ms <= end.time_ms:
            return None
    return end.last_index + 1


async def read_backfill(
    source: NodeSource, first_index: int, base: FileName, *, bytes_max: int, window_ms: int
) -> tuple[FileName, Entries] | None:
    """Return name and entries of the backfill from an entry on; None if the gap has to stay."""
    entries = await _read_history(source, first_index, base.last_index, bytes_max)
    if entries is None or (entries.groups and entries.groups[0][0].first_index != first_index):
        return None
    time_ms = entries.complete_until(base.time_ms - 1)
    # The store may have no room for more log than that of a window.
    if time_ms < base.time_ms - window_ms:
        return None
    file = base._replace(
        serial=first_index,
        last_index=entries.last_index,
        time_ms=time_ms,
        is_base=False,
        is_backfill=True,
    )
    return file, entries


async def _time_of(source: NodeSource, index: int) -> int | None:
    entries = await _read_history(source, index, index, 1)
    return None if entries is None else entries.groups[0][0].timestamp_ms


async def _read_history(
    source: NodeSource, first_index: int, last_index: int, bytes_max: int
) -> Entries | None:
    try:
        return await source.read(first_index, last_index, bytes_max)
    except StorageError:
        # A start does not check old segments. Their damage must not stop the backup.
        return None
