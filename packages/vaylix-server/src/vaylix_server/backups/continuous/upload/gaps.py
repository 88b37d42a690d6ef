"""The gaps of a backup that a node can fill from its log. Reads no file of the store.

A node applies entries after its last upload, and again before the snapshot of its next start. So a
*gap* lies between the end of the backup and the first base of each new chain. *Backfills* close it.
They go into the folder of that chain, whichever process uploads them. Without missing entries, an
empty backfill covers the downtime.

The names in the store show how far each gap is filled, so a later process goes on from there.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from vaylix_server.backups.continuous.catalog import backfills_after
from vaylix_server.backups.continuous.names import chain_number, is_cluster
from vaylix_server.backups.continuous.upload.retention import by_state
from vaylix_storage.errors import StorageError
from vaylix_storage.internal import lacks_descriptors

if TYPE_CHECKING:
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.backups.continuous.upload.retention import Survey
    from vaylix_server.backups.continuous.upload.source import Entries, NodeSource


# A node that crashes in a loop begins thousands of chains. Only the gaps of the newest are filled.
GAPS_MAX: Final = 64


@dataclass(slots=True, kw_only=True)
class Gap:
    """The entries after the piece `end`, up to the first base of a later chain."""

    end: FileName
    base: FileName
    # Those that follow `end` so far, in order.
    backfills: list[FileName]
    # Only for the base of another process: its size, and the time of its last entry.
    base_bytes: int | None = None
    last_entry_ms: int | None = None

    @property
    def last_file(self) -> FileName:
        """The file that the next backfill follows."""
        return self.backfills[-1] if self.backfills else self.end

    @property
    def next_index(self) -> int:
        """The first entry that the backup lacks."""
        return self.last_file.last_index + 1


def open_gaps(found: Survey, own_base: FileName) -> list[Gap]:
    """Return the gaps before a new chain and before the chains of a survey, the newest first."""
    earlier = {
        base: stored.size_bytes
        for chain in found.chains.values()
        for base, stored in chain.bases.items()
        if base.serial == 1 and chain.last_piece and base.last_index <= own_base.last_index
    }
    newest = sorted(earlier, key=lambda base: base.time_ms, reverse=True)
    gaps = (_gap_before(found, base, earlier.get(base)) for base in [own_base, *newest][:GAPS_MAX])
    return [gap for gap in gaps if gap is not None]


def _gap_before(found: Survey, base: FileName, base_bytes: int | None) -> Gap | None:
    is_one_history = is_cluster(base.database)
    ends = (
        chain.last_piece
        for name, chain in found.chains.items()
        if chain.last_piece
        and (
            chain.first.time_ms < base.time_ms and name != base.chain
            if is_one_history
            else chain_number(name) < chain_number(base.chain)
        )
    )
    end = max(ends, key=by_state, default=None)
    if end is None or end.last_index > base.last_index or end.time_ms >= base.time_ms:
        return None
    # A restore ignores a chain without a piece, and so its backfills.
    counted = {name for name, chain in found.chains.items() if chain.last_piece}
    usable = [file for file in found.backfills if file.chain in counted]
    own = [file for file in usable if file.chain == base.chain]
    # In a cluster, the backfills that lead to the base of another node cover the same entries.
    covering = backfills_after(end, usable if is_one_history else own)
    # Several entries can share a millisecond, so the time alone does not show that all are there.
    last = covering[-1] if covering else None
    if last and last.time_ms >= base.time_ms - 1 and last.last_index >= base.last_index:
        return None
    return Gap(end=end, base=base, backfills=backfills_after(end, own), base_bytes=base_bytes)


async def is_in_log(source: NodeSource, gap: Gap) -> bool:
    """Return whether the log of a node has the history that the files around a gap have.

    After a start from a copy, the log can have other entries at the same indexes. Their times then
    disagree with those of the files.
    """
    base, last = gap.base, gap.last_file
    if gap.base_bytes is not None and await _time_of(source, base.last_index) != gap.last_entry_ms:
        return False
    last_ms = await _time_of(source, last.last_index)
    if last_ms is not None and last_ms > last.time_ms + 1:
        return False
    # A member that lagged may have named too late a time.
    if is_cluster(base.database) or last.last_index == base.last_index:
        return True
    next_ms = await _time_of(source, gap.next_index)
    return next_ms is not None and next_ms > last.time_ms


async def read_entries(source: NodeSource, gap: Gap, bytes_max: int) -> Entries | None:
    """Return the entries for the next backfill; None if the log lacks them."""
    entries = await _read_history(source, gap.next_index, gap.base.last_index, bytes_max)
    if entries is None or (entries.groups and entries.groups[0][0].first_index != gap.next_index):
        return None
    return entries


async def _time_of(source: NodeSource, index: int) -> int | None:
    entries = await _read_history(source, index, index, 1)
    return None if entries is None else entries.groups[0][0].timestamp_ms


async def _read_history(
    source: NodeSource, first_index: int, last_index: int, bytes_max: int
) -> Entries | None:
    try:
        return await source.read(first_index, last_index, bytes_max)
    except StorageError as error:
        if lacks_descriptors(error):
            raise
        # A start does not check old segments. Their damage must not stop the backup.
        return None
