"""Retention: which files of a database no restore within the window needs, and their removal.

Any wall clock can jump, and a directory has the same one as its node. So age is measured in
*uptime*: a new chain continues from the highest uptime in the folder, by a monotonic clock. Along
the chains that continued from each other it never runs faster than real time. It stands still while
all nodes are down, which only keeps files for longer.

1. A file is *recent* while its uptime is within the window.
2. A chain with a recent file has an *anchor*: its last file before the window, or else its first.
   The *horizon* is the earliest log time of all anchors, so it lies before the window.
3. A chain that has no recent file and ends before both the horizon and the node's newest base is
   removed. Any other loses what precedes its last base before the horizon, once that base has been
   read back.
4. Nothing is removed unless the node's own chain is whole and its newest base has been read back,
   nor before the store's own timestamps agree that the file is older than the window.
5. A full store takes no file, so neither uptime nor its timestamps advance. The time for which a
   node has seen no new file is added to both. A node that cannot begin a chain applies rule 4 to
   the chain with the newest state.
6. Files that were copied into the store can have any uptime. So a chain has no recent file once a
   node has seen it unchanged for a window.
7. A backfill leads to the first base of its chain. It is removed once that base is before the
   horizon, or gone.

Listings are streamed, since a week can have millions of pieces.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from vaylix_server.backups.continuous.files import DamagedFileError
from vaylix_server.backups.continuous.names import chain_number, database_of, is_cluster

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.interfaces import StoredFile


@dataclass(slots=True)
class ChainSummary:
    """What a listing shows of a chain. `first`, `last` and `last_old` are by uptime."""

    first: FileName
    last: FileName
    last_old: FileName | None = None
    last_piece: FileName | None = None
    last_piece_bytes: int = 0
    time_ms_max: int = 0
    modified_ms: int = 0
    bases: dict[FileName, StoredFile] = field(default_factory=dict)

    def add(self, file: FileName, stored: StoredFile, old_until_ms: int) -> None:
        """Take a file of the chain into account."""
        self.first = min(self.first, file, key=_by_uptime)
        self.last = max(self.last, file, key=_by_uptime)
        if file.uptime_ms <= old_until_ms:
            self.last_old = max(self.last_old or file, file, key=_by_uptime)
        if file.is_base:
            self.bases[file] = stored
        elif file >= (self.last_piece or file):
            self.last_piece, self.last_piece_bytes = file, stored.size_bytes
        self.time_ms_max = max(self.time_ms_max, file.time_ms)
        self.modified_ms = max(self.modified_ms, stored.modified_ms)

    @property
    def is_recent(self) -> bool:
        """Whether it has a file within the window."""
        return self.last != self.last_old

    def usable_bases(self) -> list[FileName]:
        """Return the bases that the pieces have caught up with, in order."""
        piece = self.last_piece
        return sorted(
            base
            for base in self.bases
            if piece and base.serial <= piece.serial and base.last_index <= piece.last_index
        )

    def last_base_until(self, time_ms: int) -> FileName | None:
        """Return the last usable base up to a time."""
        return max((base for base in self.usable_bases() if base.time_ms <= time_ms), default=None)


@dataclass(slots=True)
class Survey:
    """The chains of one database by name, and whether the store has files of another key."""

    chains: dict[str, ChainSummary] = field(default_factory=dict)
    has_other_key: bool = False
    backfills: dict[FileName, StoredFile] = field(default_factory=dict)

    def oldest_ms(self) -> int | None:
        """Return the time of the oldest usable base."""
        bases = (base for chain in self.chains.values() for base in chain.usable_bases())
        return min((base.time_ms for base in bases), default=None)

    def reaches(self, time_ms: int) -> bool:
        """Return whether a time lies between a usable base and the end of its chain."""
        chains = self.chains.values()
        return any(each.last_base_until(time_ms) and time_ms <= each.time_ms_max for each in chains)

    def newest(self) -> tuple[FileName, FileName] | None:
        """Return the last usable base and the last piece of the chain with the newest state."""
        ends = [
            (bases[-1], chain.last_piece)
            for chain in self.chains.values()
            if chain.last_piece and (bases := chain.usable_bases())
        ]
        return max(ends, key=lambda end: by_state(end[1]), default=None)


def survey(files: BackupFiles, database: str, old_until_ms: int = -1) -> Survey:
    """Summarize the listing of the store; files up to an uptime count as old."""
    found = Survey()
    for stored in files.list():
        folder = database_of(stored.name)
        if folder is not None and not files.key.opens(folder):
            found.has_other_key = True
        elif folder == database and (file := files.key.parse(stored.name)) is not None:
            if file.is_backfill:
                found.backfills[file] = stored
                continue
            if file.chain not in found.chains:
                found.chains[file.chain] = ChainSummary(file, file)
            found.chains[file.chain].add(file, stored, old_until_ms)
    return found


def prune(
    files: BackupFiles,
    found: Survey,
    base: FileName,
    last_piece: FileName,
    window_ms: int,
    stalled_ms: int = 0,
) -> None:
    """Remove what is not needed. `base` and `last_piece` are the newest of the chain of rule 4.

    `stalled_ms` is the time of rule 5. Removed bases are also dropped from `found`.
    Raises `DamagedFileError`, having removed nothing, if that chain could not be restored.
    """
    own = found.chains.get(base.chain)
    if own is not None and base in own.bases:
        # In a full store, the pieces may never catch up with the newest base.
        base = max(own.usable_bases(), default=base)
    if own is None or base not in own.usable_bases() or not _has_pieces(files, base, last_piece):
        raise DamagedFileError(base, files.key.path(base), "files of its chain are missing")
    recent = [chain for chain in found.chains.values() if chain.is_recent or chain is own]
    horizon_ms = _horizon_ms(recent)
    stored_until_ms = own.modified_ms + stalled_ms - window_ms
    # By chain: the first base that stays, None if nothing does.
    cuts: dict[str, FileName | None] = {}
    for name, chain in found.chains.items():
        if not chain.is_recent and chain.time_ms_max < min(horizon_ms, base.time_ms):
            if chain.modified_ms <= stored_until_ms:
                cuts[name] = None
        elif (kept := chain.last_base_until(horizon_ms)) is not None:
            is_due = chain.bases[kept].modified_ms <= stored_until_ms
            if is_due and chain.first.serial < kept.serial and _is_intact(files, kept, chain):
                cuts[name] = kept
    if cuts:
        files.authenticate(base, own.bases[base].size_bytes)
    for name, kept in cuts.items():
        chain = found.chains[name]
        # Not what was uploaded since the survey.
        _remove_before(files, chain, chain.last.serial + 1 if kept is None else kept.serial)
    _remove_backfills(files, found, horizon_ms, stored_until_ms)


def _remove_backfills(
    files: BackupFiles, found: Survey, horizon_ms: int, stored_until_ms: int
) -> None:
    bases = (base for chain in found.chains.values() for base in chain.bases)
    needed = {base.chain for base in bases if base.serial == 1 and base.time_ms >= horizon_ms}
    for file, stored in found.backfills.items():
        if file.chain not in needed and stored.modified_ms <= stored_until_ms:
            files.delete(file)


def _horizon_ms(recent: Iterable[ChainSummary]) -> int:
    return min((chain.last_old or chain.first).time_ms for chain in recent)


def _has_pieces(files: BackupFiles, base: FileName, last_piece: FileName) -> bool:
    """Leaves out the last piece, which the node may replace during the listing."""
    wanted = set(range(base.serial, last_piece.serial))
    return not wanted.difference(piece.serial for piece in _pieces(files, base))


def _is_intact(files: BackupFiles, base: FileName, chain: ChainSummary) -> bool:
    try:
        files.authenticate(base, chain.bases[base].size_bytes)
    except DamagedFileError:
        # The base before it stays, until the next one can replace both.
        return False
    return True


def _remove_before(files: BackupFiles, chain: ChainSummary, serial: int) -> None:
    """Bases go first, so an interruption leaves no base with missing pieces."""
    for base in sorted(chain.bases):
        if base.serial < serial:
            files.delete(base)
            del chain.bases[base]
    for piece in _pieces(files, chain.first):
        if piece.serial < serial:
            files.delete(piece)


def _pieces(files: BackupFiles, member: FileName) -> Iterable[FileName]:
    listed = files.list(f"{member.database}/{member.chain}/")
    parsed = (files.key.parse(stored.name) for stored in listed)
    return (file for file in parsed if file and not (file.is_base or file.is_backfill))


def by_state(piece: FileName) -> tuple[int, int]:
    """Order chains as a restore does: a single server can go back, by a start from a copy."""
    rank = piece.last_index if is_cluster(piece.database) else chain_number(piece.chain)
    return rank, piece.time_ms


def _by_uptime(file: FileName) -> tuple[int, FileName]:
    return file.uptime_ms, file
