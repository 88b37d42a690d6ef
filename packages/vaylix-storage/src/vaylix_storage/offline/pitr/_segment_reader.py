"""The segments that a recovery may use, and reading each of them as far as it is valid."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from vaylix_storage.errors import CorruptionError
from vaylix_storage.format._batch import BatchKind
from vaylix_storage.log._catalog import SegmentInfo
from vaylix_storage.offline._segments import SegmentScanner

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.directory._archive import ArchivePeriod
    from vaylix_storage.format._segment_parts import Body, Predecessor, SegmentHeader


@dataclass(frozen=True, eq=False)
class SegmentFile:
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


class Link(NamedTuple):
    """A segment in a lineage; `is_continued` if no gap follows it."""

    file: SegmentFile
    counted: Predecessor | None
    is_continued: bool


@dataclass
class SegmentContent:
    """What was found in a segment. `times` are those of its first, last and wanted entries.

    `forced_term` is the last term that a recovery has begun: it follows another, and begins with a
    configuration instead of an election. `last_term` is that of the last entry.
    """

    last_index: int
    size_bytes: int = 0
    configuration: bool = False
    forced_term: int | None = None
    last_term: int | None = None
    commit: int | None = None
    times: dict[int, int] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


class SegmentReader:
    """Reads each segment once for all lineages, and notes the times of the `wanted` entries."""

    def __init__(self, vfs: Vfs, wanted: Iterable[int]) -> None:
        self._vfs = vfs
        self._wanted = sorted(wanted)
        self._known: dict[tuple[Path, Predecessor | None], SegmentContent] = {}

    def content(self, link: Link) -> SegmentContent:
        """Read a segment to its end. Raises CorruptionError only for one of the source."""
        key = (link.file.path, link.counted)
        if key not in self._known:
            self._known[key] = self._read(link)
        return self._known[key]

    def bodies(self, link: Link, scanner: SegmentScanner | None = None) -> Iterator[Body]:
        """Yield what the valid frames hold. Raises CorruptionError."""
        scanner = scanner or _scanner(link)
        limit = link.file.last_index if link.counted is None else None
        if limit is not None and scanner.next_index > limit:
            return
        for _, body in scanner.frames(self._vfs):
            yield body
            if limit is not None and scanner.next_index > limit:
                return

    def _read(self, link: Link) -> SegmentContent:
        file, scanner, wanted = link.file, _scanner(link), self._wanted
        content = SegmentContent(file.header.first_index - 1)
        position = bisect_left(wanted, file.header.first_index)
        last_ms, known_term = None, 0
        try:
            for body in self.bodies(link, scanner):
                for batch in body.batches:
                    if last_ms is None:
                        content.times[batch.first_index] = batch.timestamp_ms
                    last_ms = batch.timestamp_ms
                    is_configuration = batch.kind == BatchKind.CONFIGURATION
                    content.configuration |= is_configuration
                    if is_configuration and 0 < known_term < batch.term:
                        content.forced_term = batch.term
                    content.last_term = known_term = batch.term
                    end = bisect_right(wanted, batch.last_index, position)
                    content.times.update(dict.fromkeys(wanted[position:end], last_ms))
                    position = end
                if body.hard_state is not None:
                    content.commit, known_term = body.hard_state.commit, body.hard_state.term
        except CorruptionError as error:
            if file.period is None:
                raise
            content.problems.append(str(error))
        content.last_index, content.size_bytes = scanner.next_index - 1, scanner.good_end.offset
        if last_ms is not None:
            content.times[content.last_index] = last_ms
        if link.counted is None and content.last_index < (file.last_index or 0):
            content.problems.append(
                f"{file.path}: it ends with entry {content.last_index}, not as its name says"
            )
        return content


def _scanner(link: Link) -> SegmentScanner:
    info = link.file.info
    assert info is not None
    return SegmentScanner(
        SegmentInfo(info.path, info.header, info.cipher, info.start), link.counted
    )
