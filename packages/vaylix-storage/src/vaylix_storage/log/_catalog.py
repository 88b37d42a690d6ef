"""The catalogue of segments that the log keeps in memory: positions and indexes, no entries."""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from enum import Enum
from typing import TYPE_CHECKING, Final

from vaylix_storage.log._segment_facts import Mark, SegmentStat

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from vaylix_storage.format._batch import Batch
    from vaylix_storage.format._segment_format import SegmentCipher
    from vaylix_storage.format._segment_parts import SegmentHeader
    from vaylix_storage.log._segment import FramePosition


# The next segment, until its header and first frames are on the disk.
STAGING_NAME: Final = "next.tmp"
_ACTIVE_NAME: Final = re.compile(r"active-([1-9][0-9]{0,19})\.wal")
_CLOSED_NAME: Final = re.compile(r"closed-([1-9][0-9]{0,19})-(0|[1-9][0-9]{0,19})\.wal")
_SEALED_NAME: Final = re.compile(r"([1-9][0-9]{0,19})-(0|[1-9][0-9]{0,19})\.wal")

# One entry of the sparse index per this many bytes of a segment.
_MARK_SPACING_BYTES: Final = 1024 * 1024


class NameKind(Enum):
    """The state of a segment by its name.

    ACTIVE grows, or did when its process ended. CLOSED was ended by a clean stop and is the last.
    SEALED has a successor: as the newest segment of a directory, it proves that one is missing.
    """

    ACTIVE = "active"
    CLOSED = "closed"
    SEALED = "sealed"


def active_name(first_index: int) -> str:
    """Return the name of the segment that is being appended to."""
    return f"active-{first_index}.wal"


def closed_name(first_index: int, last_index: int) -> str:
    """Return the name of a segment at which the log was closed; without entries, last < first."""
    return f"closed-{first_index}-{last_index}.wal"


def sealed_name(first_index: int, last_index: int) -> str:
    """Return the name of a segment that has a successor."""
    return f"{first_index}-{last_index}.wal"


def parse_segment_name(name: str) -> tuple[int, NameKind] | None:
    """Return first index and kind of a segment's name; None for any other file."""
    for pattern, kind in (
        (_ACTIVE_NAME, NameKind.ACTIVE),
        (_CLOSED_NAME, NameKind.CLOSED),
        (_SEALED_NAME, NameKind.SEALED),
    ):
        if match := pattern.fullmatch(name):
            return int(match[1]), kind
    return None


def sealed_last_index(name: str) -> int | None:
    """Return the last entry that the name of a sealed segment gives; None for any other name."""
    match = _SEALED_NAME.fullmatch(name)
    return None if match is None else int(match[2])


def is_history(name: str, snapshot_index: int) -> bool:
    """Return whether a name is that of a sealed segment which a snapshot covers."""
    last_index = sealed_last_index(name)
    return last_index is not None and last_index <= snapshot_index


class SegmentInfo:
    """A segment: its file, its key, and where its valid part ends.

    After `skip_to` it lacks its times, and also its marks until `set_marks`.
    """

    __slots__ = (
        "_marks",
        "cipher",
        "end",
        "first_timestamp_ms",
        "has_marks",
        "has_times",
        "header",
        "last_index",
        "last_timestamp_ms",
        "path",
        "start",
    )

    def __init__(
        self, path: Path, header: SegmentHeader, cipher: SegmentCipher, start: FramePosition
    ) -> None:
        self.path = path
        self.header = header
        self.cipher = cipher
        self.start = start
        self.end = start
        self.last_index = header.first_index - 1
        self.first_timestamp_ms = 0
        self.last_timestamp_ms = 0
        self.has_marks = self.has_times = True
        # Sparse, and never empty.
        self._marks = [self._first_mark]

    @property
    def first_index(self) -> int:
        """Index of the first entry, or the one that it would have."""
        return self.header.first_index

    @property
    def has_entries(self) -> bool:
        """Return whether this segment has a valid entry."""
        return self.last_index >= self.header.first_index

    def extend(self, start: FramePosition, end: FramePosition, batches: Sequence[Batch]) -> None:
        """Note a frame at the end."""
        self.end = end
        if not batches:
            return
        if start.offset - self._marks[-1].position.offset >= _MARK_SPACING_BYTES:
            self._marks.append(Mark(start, self.last_index, self.last_timestamp_ms))
        last = batches[-1]
        if self.last_index < self.header.first_index:
            self.first_timestamp_ms = batches[0].timestamp_ms
        self.last_index = last.first_index + last.count - 1
        self.last_timestamp_ms = last.timestamp_ms

    @property
    def is_skipped(self) -> bool:
        """Whether recovery has not counted its frames; see `skip_to`."""
        return self.end.number == 0

    def skip_to(self, end: FramePosition, last_index: int) -> None:
        """Note where the segment ends, instead of each of its frames."""
        self.end = end
        self.last_index = last_index
        self.has_marks = self.has_times = False

    def set_marks(self, marks: list[Mark]) -> None:
        """Set the marks of skipped frames; another thread may read meanwhile."""
        self._marks = [self._first_mark, *marks]
        self.has_marks = True

    def mark_before(self, index: int) -> Mark:
        """Return a position from which a sequential read reaches the frame that holds `index`."""
        position = bisect_left(self._marks, index, key=_last_index_of) - 1
        return self._marks[max(position, 0)]

    def mark_before_offset(self, offset: int) -> Mark:
        """Return a position at or before `offset`, or the first there is."""
        position = bisect_right(self._marks, offset, key=_offset_of) - 1
        return self._marks[max(position, 0)]

    def shortened(self, end: Mark) -> SegmentInfo:
        """Return a copy that is logically truncated at `end`; see `cut`."""
        copy = SegmentInfo(self.path, self.header, self.cipher, self.start)
        copy.first_timestamp_ms = self.first_timestamp_ms
        copy.has_times = self.has_times
        copy._marks = self._marks.copy()
        copy.cut(end)
        return copy

    def cut(self, end: Mark) -> None:
        """Truncate the segment logically at `end`."""
        while len(self._marks) > 1 and self._marks[-1].position.offset >= end.position.offset:
            self._marks.pop()
        self.end = end.position
        self.last_index = end.last_index
        self.last_timestamp_ms = end.last_timestamp_ms

    def stat(self, *, is_sealed: bool) -> SegmentStat:
        """Return the current statistics of this segment."""
        return SegmentStat(
            path=self.path,
            number=self.header.number,
            first_index=self.first_index,
            last_index=self.last_index,
            size_bytes=self.end.offset,
            first_timestamp_ms=self.first_timestamp_ms if self.has_entries else 0,
            last_timestamp_ms=self.last_timestamp_ms,
            key_id=self.header.key_id,
            is_sealed=is_sealed,
        )

    @property
    def _first_mark(self) -> Mark:
        return Mark(self.start, self.header.first_index - 1, 0)


def _offset_of(mark: Mark) -> int:
    return mark.position.offset


def _last_index_of(mark: Mark) -> int:
    return mark.last_index


class TermRuns:
    """The term of every index, as runs: terms change rarely, entries do not.

    It may begin with the entry before the log, whose term bounds that of the first one.
    """

    __slots__ = ("_starts", "_terms")

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._terms: list[int] = []

    @property
    def last_term(self) -> int:
        """Term of the last entry, 0 when none is known."""
        return self._terms[-1] if self._terms else 0

    def note(self, first_index: int, term: int) -> None:
        """Note that entries from `first_index` on have this term."""
        if term != self.last_term or not self._terms:
            self._starts.append(first_index)
            self._terms.append(term)

    def term_of(self, index: int) -> int:
        """Return the term of an index that is known."""
        return self._terms[bisect_right(self._starts, index) - 1]

    def knows(self, index: int) -> bool:
        """Return whether the term of an index that is not beyond the log is known."""
        return bool(self._starts) and index >= self._starts[0]

    def forget_before(self, index: int) -> None:
        """Forget everything before `index`."""
        position = max(bisect_right(self._starts, index) - 1, 0)
        del self._starts[:position], self._terms[:position]
        self._starts[0] = max(self._starts[0], index)

    def cut_after(self, index: int) -> None:
        """Forget everything beyond `index`."""
        while self._starts and self._starts[-1] > index:
            self._starts.pop()
            self._terms.pop()
