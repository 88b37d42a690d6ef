"""Which segments lead to a given one, among those of a directory and all periods of its archive.

Numbers and names repeat after a log went back, so only the tag in a header identifies a
predecessor. A log that was empty at a start, or was reset, names none: it follows a snapshot, and
the time of that snapshot's last entry identifies the segment before.

Where the predecessor is missing, the lineage continues before the gap, but only with files that are
known to be of one history: those of one period. The source counts to the period that was current
when its log began, and may be continued by the newest one.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from math import inf
from typing import TYPE_CHECKING

from vaylix_storage._names import WAL_NAME
from vaylix_storage._vfs import files_begin_alike
from vaylix_storage.directory._archive import ArchivePeriod, is_predecessor
from vaylix_storage.directory._directory import has_log_begun
from vaylix_storage.errors import CorruptionError, KeyringError
from vaylix_storage.log._log import missing_log
from vaylix_storage.log._recovery import LogBase, read_segment_header, recover
from vaylix_storage.offline._examination import base_of
from vaylix_storage.offline.pitr._segment_reader import Link, SegmentFile, SegmentReader

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.keys._keyring import Keyring
    from vaylix_storage.log._catalog import SegmentInfo
    from vaylix_storage.snapshot._manifest import Manifest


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
        manifest: Manifest,
    ) -> None:
        self._vfs = vfs
        self.periods = periods
        self.own_snapshots = [entry.meta for entry in manifest.snapshots]
        metas = [file.header.meta for period in periods for file in period.snapshots]
        self.reader = SegmentReader(vfs, [meta.index for meta in (*metas, *self.own_snapshots)])
        self.own = _own_segments(path, vfs, keyring, timeline, base_of(manifest))
        self._home = self._period_of_source()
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
            if (before := self._predecessor(file) or self._before_snapshot(file)) is not None
        }
        return [file for file in files if (file.header, file.last_index) not in continued]

    def lineage(self, tip: SegmentFile) -> list[Link]:
        """Return the segments up to `tip`, oldest first."""
        links = [Link(tip, tip.counted, is_continued=False)]
        while True:
            file = links[-1].file
            if (before := self._predecessor(file)) is not None:
                links.append(Link(before, file.header.predecessor, is_continued=True))
            elif (before := self._before_snapshot(file)) is not None:
                links.append(Link(before, None, is_continued=True))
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

    def _before_snapshot(self, file: SegmentFile) -> SegmentFile | None:
        """Return the archived segment that ends where one without a predecessor begins."""
        header = file.header
        if header.predecessor is not None:
            return None
        index = header.first_index - 1
        # A restored copy archives its segments once more, in a later period.
        twins = [other for other in self._by_number[header.number] if other.header == header]
        periods = [period for other in twins if (period := other.period or self._home) is not None]
        metas = [part.header.meta for period in periods for part in period.snapshots]
        if any(other.period is None for other in twins):
            metas = [*self.own_snapshots, *metas]
        base = next((meta for meta in metas if meta.index == index), None)
        ending = [
            other
            for other in reversed(self.archived)
            if other.last_index == index and other.header.number < header.number
        ]
        for other in sorted(ending, key=lambda other: other.period not in periods):
            if base is not None and other.info is not None:
                if self._times(other).get(index) == base.timestamp_ms:
                    return other
            elif other.period is not None and other.period in periods and not other.period.is_mixed:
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
                and self._last_index(other) < header.first_index
                and self._may_follow(file, other)
                and self._is_earlier(other, file)
            ),
            key=lambda other: other.header.number,
            default=None,
        )

    def _may_follow(self, file: SegmentFile, before: SegmentFile) -> bool:
        """Return whether two segments with a gap between them can be taken for one history."""
        period = file.period or self._home
        if period is None or period.is_mixed:
            return False
        if before.period is not None:
            return before.period is period
        # A start replaces the empty segment of a copy.
        is_replaced = file.header.predecessor is None and (
            file.header.first_index == before.header.first_index
        )
        return period is self._home or period.until_ms is None or is_replaced

    def _is_earlier(self, before: SegmentFile, file: SegmentFile) -> bool:
        """Return whether times do not go back between two segments, as along one history."""
        if before.info is None or file.info is None:
            return True
        end_ms = max(self._times(before).values(), default=0)
        return end_ms <= min(self._times(file).values(), default=inf)

    def _period_of_source(self) -> ArchivePeriod | None:
        times = [*self._times(self.own[0]).values()] if self.own else []
        begin_ms = min(times, default=0) or max(
            (meta.created_at_ms for meta in self.own_snapshots), default=0
        )
        current = (part for part in self.periods if begin_ms < (part.until_ms or inf))
        return next(current, None)

    def _last_index(self, file: SegmentFile) -> int:
        link = Link(file, file.counted, is_continued=False)
        return file.last_index or self.reader.content(link).last_index

    def _times(self, file: SegmentFile) -> dict[int, int]:
        return self.reader.content(Link(file, file.counted, is_continued=False)).times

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
