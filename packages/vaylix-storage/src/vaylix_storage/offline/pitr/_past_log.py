"""The segments of one lineage as parts of one log, with their gaps.

The log of the directory itself has to be good. What the archive adds may have holes, and may be
damaged: a part ends where it becomes unreadable, and the next one does not continue it.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from vaylix_storage.errors import CorruptionError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from vaylix_storage.format._batch import Batch
    from vaylix_storage.format._segment_parts import SegmentHeader
    from vaylix_storage.offline.pitr._segment_reader import Link, SegmentFile, SegmentReader


class PastSegment(msgspec.Struct, frozen=True, kw_only=True):
    """The readable part of one log file; without entries, `last_index` is `first_index` - 1.

    `continues` says that its first entry follows the last one of the preceding file in
    `History.segments`, without a gap.
    """

    path: Path
    number: int
    first_index: int
    last_index: int
    first_timestamp_ms: int
    last_timestamp_ms: int
    size_bytes: int
    is_archived: bool
    continues: bool


class PastLog:
    """The segments of a lineage that can be read, oldest first.

    `problems` are damages of the archive. `times` are those of some entries, by index.
    `unread_end` is the last segment if its key is missing.
    """

    def __init__(self, reader: SegmentReader, links: Sequence[Link]) -> None:
        self.segments: list[PastSegment] = []
        self.problems: list[str] = []
        self._has_configuration = False
        self._forced_term: int | None = None
        self._last_term: int | None = None
        self._commit = 0
        self.times: dict[int, int] = {}
        self.unread_end: SegmentFile | None = None
        self._reader = reader
        self._sources: list[Link] = []
        is_continued = False
        for link in links:
            self.unread_end = link.file if link.file.info is None else None
            if self.unread_end is None:
                self._add(link, follows=is_continued)
            else:
                self.problems.append(f"{link.file.path}: no keyring that opens holds its key")
            is_continued = link.is_continued and self.unread_end is None
        # By header, the last entry of each segment that belongs to this log, readable or not.
        self._extents = {
            link.file.header: link.file.last_index or reader.content(link).last_index
            for link in links
        }
        for link, after in pairwise(links):
            if link.is_continued:
                self._extents[link.file.header] = after.file.header.first_index - 1

    @property
    def last_index(self) -> int:
        """The last entry that can be read."""
        return max((part.last_index for part in self.segments), default=0)

    @property
    def last_timestamp_ms(self) -> int:
        """The time of the last entry that can be read."""
        return max(self.times.values(), default=0)

    def first_missing(self, header: SegmentHeader) -> int:
        """Return the first entry of a segment that does not belong to this log."""
        return self._extents.get(header, header.first_index - 1) + 1

    def last_shared(self, other: PastLog) -> int:
        """Return the last entry that two logs have in one segment; 0 if there is none."""
        theirs = other._extents
        shared = (min(last, theirs[key]) for key, last in self._extents.items() if key in theirs)
        return max(shared, default=0)

    def time_of(self, index: int) -> int | None:
        """Return the time of an entry, if it can be read."""
        run = next((run for run in self.runs() if run[0] <= index <= run[1]), None)
        if run is None or index in self.times:
            return self.times.get(index)
        return next((batch.timestamp_ms for batch in self.batches(run, index, index)), None)

    def spans(self, timestamp_ms: int) -> bool:
        """Return whether a time lies between two entries of a part without a gap."""
        return any(
            self.times[first] <= timestamp_ms <= self.times[last]
            for first, last in self.runs()
            if first <= last
        )

    def includes(self, header: SegmentHeader) -> bool:
        """Return whether a segment is part of this log."""
        return header in self._extents

    def times_near(self, timestamp_ms: int) -> Iterator[int]:
        """Yield times of entries, among them the closest before and after a time."""
        yield from self.times.values()
        for part, link in zip(self.segments, self._sources, strict=True):
            if part.first_timestamp_ms < timestamp_ms < part.last_timestamp_ms:
                # The damage is among the `problems`.
                with suppress(CorruptionError):
                    for body in self._reader.bodies(link):
                        yield from (batch.timestamp_ms for batch in body.batches)

    def runs(self) -> list[tuple[int, int]]:
        """Return the first and the last entry of each part without a gap, in order."""
        runs: list[tuple[int, int]] = []
        for part in self.segments:
            if part.continues:
                runs[-1] = (runs[-1][0], part.last_index)
            else:
                runs.append((part.first_index, part.last_index))
        return runs

    def batches(self, run: tuple[int, int], first_index: int, last_index: int) -> Iterator[Batch]:
        """Yield the batches that hold entries of a range within a run. Raises CorruptionError."""
        for part, source in self._of(run):
            if part.last_index < first_index or part.first_index > last_index:
                continue
            for body in self._reader.bodies(source):
                for batch in body.batches:
                    if batch.last_index >= first_index:
                        yield batch
                    if batch.last_index >= last_index:
                        # The records after it may be damaged.
                        return

    def parts(self, run: tuple[int, int]) -> Iterator[PastSegment]:
        """Yield the segments of a run."""
        return (part for part, _ in self._of(run))

    def _of(self, run: tuple[int, int]) -> Iterator[tuple[PastSegment, Link]]:
        run_index = -1
        runs = self.runs()
        for part, source in zip(self.segments, self._sources, strict=True):
            run_index += not part.continues
            if runs[run_index] == run:
                yield part, source

    @property
    def commit(self) -> int | None:
        """The commit index of the newest hard state; None if each durable entry is committed.

        That holds for a standalone server, also for a former member: it keeps the forced term.
        """
        is_replicated = self._has_configuration and self._last_term != self._forced_term
        return self._commit if is_replicated else None

    def _add(self, link: Link, *, follows: bool) -> None:
        content, header = self._reader.content(link), link.file.header
        self.problems += content.problems
        self._has_configuration |= content.configuration
        self._forced_term = content.forced_term or self._forced_term
        self._last_term = self._last_term if content.last_term is None else content.last_term
        self._commit = self._commit if content.commit is None else content.commit
        self.times |= content.times
        self._sources.append(link)
        self.segments.append(
            PastSegment(
                path=link.file.path,
                number=header.number,
                first_index=header.first_index,
                last_index=content.last_index,
                first_timestamp_ms=content.times.get(header.first_index, 0),
                last_timestamp_ms=content.times.get(content.last_index, 0),
                size_bytes=content.size_bytes,
                is_archived=link.file.period is not None,
                continues=follows and self.segments[-1].last_index == header.first_index - 1,
            )
        )
