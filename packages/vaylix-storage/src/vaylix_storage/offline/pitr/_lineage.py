"""Which segments lead to a given one, among those of a directory and all periods of its archive.

Numbers and names repeat after a log went back, so only the tag in a header identifies a
predecessor. Where the predecessor is missing, the lineage continues before the gap, but only with
files that are known to be of one history: those of one period, or of the source and the newest
period.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from vaylix_storage._names import WAL_NAME
from vaylix_storage._vfs import files_begin_alike
from vaylix_storage.directory._archive import ArchivePeriod, is_predecessor
from vaylix_storage.directory._directory import has_log_begun
from vaylix_storage.errors import CorruptionError, KeyringError
from vaylix_storage.format._segment_parts import Predecessor, SegmentHeader
from vaylix_storage.log._catalog import SegmentInfo
from vaylix_storage.log._recovery import LogBase, read_segment_header, recover
from vaylix_storage.offline._examination import missing_log

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.keys._keyring import Keyring


class SegmentFile(msgspec.Struct, frozen=True, eq=False):
    """A segment of the source, or of a `period` of the archive. Without its key it has no `info`.

    It is valid up to where a successor says (`counted`); else an archived one is valid up to the
    `last_index` in its name.
    """

    path: Path
    header: SegmentHeader
    info: SegmentInfo | None
    period: ArchivePeriod | None = None
    last_index: int | None = None
    counted: Predecessor | None = None


class Link(msgspec.Struct, frozen=True):
    """A segment in a lineage; `is_continued` if the next one names it as its predecessor."""

    file: SegmentFile
    counted: Predecessor | None
    is_continued: bool


class SegmentPool:
    """All segments of one timeline. Raises CorruptionError, ForeignFormatError, OSError."""

    def __init__(
        self,
        path: Path,
        periods: Sequence[ArchivePeriod],
        *,
        vfs: Vfs,
        keyring: Keyring,
        timeline: bytes,
        base: LogBase | None,
    ) -> None:
        self._vfs = vfs
        self.own = _own_segments(path, vfs, keyring, timeline, base)
        self.archived: list[SegmentFile] = []
        for period in periods:
            for segment in period.segments:
                header, info = segment.header, None
                with suppress(KeyringError):
                    info = read_segment_header(
                        segment.path, header.first_index, vfs, keyring, timeline
                    )
                self.archived.append(
                    SegmentFile(segment.path, header, info, period, segment.last_index)
                )
        self._by_number: dict[int, list[SegmentFile]] = {}
        for file in (*self.own, *reversed(self.archived)):
            self._by_number.setdefault(file.header.number, []).append(file)
        for file in self.own:
            self._check_twins(file)

    def tips(self, period: ArchivePeriod) -> list[SegmentFile]:
        """Return the last segment of each history in a period."""
        files = [file for file in self.archived if file.period is period]
        if not period.is_mixed:
            return files[-1:]
        continued = {
            (before.header, file.header.first_index - 1)
            for file in files
            if (before := self._predecessor(file)) is not None
        }
        return [file for file in files if (file.header, file.last_index) not in continued]

    def lineage(self, tip: SegmentFile) -> list[Link]:
        """Return the segments up to `tip`, oldest first."""
        links = [Link(tip, tip.counted, is_continued=False)]
        while True:
            file = links[-1].file
            if (before := self._predecessor(file)) is not None:
                links.append(Link(before, file.header.predecessor, is_continued=True))
            elif (before := self._before_gap(file)) is not None:
                links.append(Link(before, before.counted, is_continued=False))
            else:
                return links[::-1]

    def _predecessor(self, file: SegmentFile) -> SegmentFile | None:
        named = file.header.predecessor
        if named is None or named.number >= file.header.number:
            return None
        for other in self._by_number.get(named.number, ()):
            if other.counted == named or is_predecessor(other.path, named, self._vfs):
                return other
        return None

    def _before_gap(self, file: SegmentFile) -> SegmentFile | None:
        header = file.header
        # Of two files of one segment, the archived one is at least as long.
        return max(
            (
                other
                for other in (*self.archived, *self.own)
                if other.header.number < header.number
                and other.header.first_index <= header.first_index
                and _are_of_one_history(file.period, other.period)
            ),
            key=lambda other: other.header.number,
            default=None,
        )

    def _check_twins(self, own: SegmentFile) -> None:
        """Refuse a longer copy of a segment that does not begin as the source's does."""
        assert own.info is not None
        for other in self._by_number[own.header.number]:
            if (
                other.header == own.header
                and (other.last_index or 0) > own.info.last_index
                and not files_begin_alike(self._vfs, other.path, own.path, own.info.end.offset)
            ):
                raise CorruptionError(
                    f"it has the header of {own.path}, and other content",
                    path=other.path,
                    offset=16,
                    remedy="move this file away; the source has the segment up to its own end",
                )


def _are_of_one_history(one: ArchivePeriod | None, other: ArchivePeriod | None) -> bool:
    """Return whether a gap between files of two periods may be crossed; None is the source."""
    if any(period is not None and period.is_mixed for period in (one, other)):
        return False
    return one is other or all(period is None or period.until_ms is None for period in (one, other))


def _own_segments(
    path: Path, vfs: Vfs, keyring: Keyring, timeline: bytes, base: LogBase | None
) -> list[SegmentFile]:
    """Return the segments that recovery would accept, oldest first."""
    wal = path / WAL_NAME
    infos: list[SegmentInfo] = []
    next_number = 1
    if vfs.exists(wal):
        recovered = recover(wal, vfs, keyring, timeline, base)
        infos, next_number = recovered.segments, recovered.next_number
    if next_number == 1 and has_log_begun(path, vfs):
        raise missing_log(wal)
    counted = {info.path: successor.header.predecessor for info, successor in pairwise(infos)}
    return [
        SegmentFile(info.path, info.header, info, counted=counted.get(info.path)) for info in infos
    ]
