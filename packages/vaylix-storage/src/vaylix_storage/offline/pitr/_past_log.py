"""The segments of a directory and of its archive as parts of one log, with their gaps.

The log of the directory itself has to be good: `recover` is asked, as at a start. What the archive
adds may have holes, and may be damaged: a part ends where it becomes unreadable, and the next one
does not continue it.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from vaylix_storage._names import WAL_NAME
from vaylix_storage._vfs import files_are_equal, files_begin_alike
from vaylix_storage.directory._directory import has_log_begun
from vaylix_storage.errors import CorruptionError, KeyringError
from vaylix_storage.format._batch import BatchKind
from vaylix_storage.format._segment_parts import Predecessor
from vaylix_storage.log._catalog import SegmentInfo
from vaylix_storage.log._recovery import LogBase, read_segment_header, recover
from vaylix_storage.offline._examination import missing_log
from vaylix_storage.offline._segments import SegmentScanner

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.directory._archive import ArchivedTimeline
    from vaylix_storage.format._batch import Batch
    from vaylix_storage.format._segment_parts import Body
    from vaylix_storage.keys._keyring import Keyring


class PastSegment(msgspec.Struct, frozen=True, kw_only=True):
    """A segment, as far as it can be read; without entries, `last_index` is `first_index` - 1.

    `continues` says that its first entry follows the last one of the segment before it.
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


class _SegmentSource(msgspec.Struct):
    """A segment and its valid extent: up to where its successor says, else as its name says."""

    info: SegmentInfo
    counted: Predecessor | None
    # Only of an archived one whose successor is not there: the last valid entry.
    last_index: int | None

    def scanner(self) -> SegmentScanner:
        """Return a scanner at the beginning of the segment."""
        info = self.info
        fresh = SegmentInfo(info.path, info.header, info.cipher, info.start)
        return SegmentScanner(fresh, self.counted)

    def bodies(self, scanner: SegmentScanner, vfs: Vfs) -> Iterator[Body]:
        """Yield what its frames hold. Raises CorruptionError."""
        limit = self.last_index
        if limit is not None and scanner.next_index > limit:
            return
        for _, body in scanner.frames(vfs):
            yield body
            if limit is not None and scanner.next_index > limit:
                return


class PastLog:
    """All segments, by number; `read_past_log` makes one.

    `configuration` says that an entry has changed the membership, `commit` what the newest hard
    state says. `problems` are damages of the archive.
    """

    def __init__(self, vfs: Vfs) -> None:
        self.segments: list[PastSegment] = []
        self.problems: list[str] = []
        self.configuration = False
        self.commit = 0
        self._sources: list[_SegmentSource] = []
        self._vfs = vfs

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
            for body in source.bodies(source.scanner(), self._vfs):
                for batch in body.batches:
                    if batch.last_index >= first_index:
                        yield batch
                    if batch.last_index >= last_index:
                        # The records after it may be damaged.
                        return

    def parts(self, run: tuple[int, int]) -> Iterator[PastSegment]:
        """Yield the segments of a run."""
        return (part for part, _ in self._of(run))

    def _of(self, run: tuple[int, int]) -> Iterator[tuple[PastSegment, _SegmentSource]]:
        run_index = -1
        runs = self.runs()
        for part, source in zip(self.segments, self._sources, strict=True):
            run_index += not part.continues
            if runs[run_index] == run:
                yield part, source

    def add(self, source: _SegmentSource, *, is_archived: bool) -> None:
        """Read a segment to its end and note what is in it. Raises CorruptionError for the log."""
        scanner = source.scanner()
        first_ms = last_ms = 0
        try:
            for body in source.bodies(scanner, self._vfs):
                for batch in body.batches:
                    first_ms = first_ms or batch.timestamp_ms
                    last_ms = batch.timestamp_ms
                    self.configuration |= batch.kind == BatchKind.CONFIGURATION
                if body.hard_state is not None:
                    self.commit = body.hard_state.commit
        except CorruptionError as error:
            if not is_archived:
                raise
            self.problems.append(str(error))
        if source.last_index is not None and scanner.next_index <= source.last_index:
            last_index = scanner.next_index - 1
            self.problems.append(
                f"{source.info.path}: it ends with entry {last_index}, not as its name says"
            )
        before = self._sources[-1].info.header.number if self._sources else None
        predecessor = source.info.header.predecessor
        is_linked = predecessor is not None and predecessor.number == before
        first_index = source.info.first_index
        self._sources.append(source)
        self.segments.append(
            PastSegment(
                path=source.info.path,
                number=source.info.header.number,
                first_index=first_index,
                last_index=scanner.next_index - 1,
                first_timestamp_ms=first_ms,
                last_timestamp_ms=last_ms,
                size_bytes=scanner.good_end.offset,
                is_archived=is_archived,
                continues=is_linked and self.segments[-1].last_index == first_index - 1,
            )
        )


def read_past_log(
    path: Path,
    *,
    vfs: Vfs,
    keyring: Keyring,
    timeline: bytes,
    base: LogBase | None,
    archived: ArchivedTimeline | None,
) -> PastLog:
    """Read all segments of a directory and its archive.

    Raises CorruptionError for damage in the directory or a file of the archive that contradicts it;
    ForeignFormatError, KeyringError, OSError.
    """
    log = PastLog(vfs)
    own = _own_segments(path, vfs, keyring, timeline, base)
    newest = own[-1] if own else None
    by_number = {info.header.number: info for info in own}
    known: dict[int, tuple[SegmentInfo, int]] = {}
    for segment in () if archived is None else archived.segments:
        twin = by_number.get(segment.header.number)
        if twin is not None:
            if not _goes_on(segment.path, twin, vfs, is_newest=twin is newest):
                continue
            own.remove(twin)
        with suppress(KeyringError):
            info = read_segment_header(
                segment.path, segment.header.first_index, vfs, keyring, timeline
            )
            known[segment.header.number] = (info, segment.last_index)
            continue
        log.problems.append(f"{segment.path}: the keyring does not hold its key any more")
    infos = sorted([*own, *(info for info, _ in known.values())], key=_number_of)
    successors = {
        info.header.predecessor.number: info.header.predecessor
        for info in infos
        if info.header.predecessor is not None
    }
    for info in infos:
        number = info.header.number
        counted = successors.get(number)
        named = known.get(number)
        last_index = named[1] if named is not None and counted is None else None
        log.add(_SegmentSource(info, counted, last_index), is_archived=named is not None)
    return log


def _goes_on(archived: Path, own: SegmentInfo, vfs: Vfs, *, is_newest: bool) -> bool:
    """Return whether an archived segment is the same as in the directory, and continues after it.

    So it is when the directory is a copy of a node that went on writing. Raises CorruptionError
    when the two are not the same.
    """
    if files_are_equal(vfs, archived, own.path):
        return False
    if is_newest and files_begin_alike(vfs, archived, own.path, own.end.offset):
        return True
    raise CorruptionError(
        f"it has the number of {own.path}, and other content",
        path=archived,
        offset=16,
        remedy="an archive serves one directory: name the one of this directory",
    )


def _number_of(info: SegmentInfo) -> int:
    return info.header.number


def _own_segments(
    path: Path, vfs: Vfs, keyring: Keyring, timeline: bytes, base: LogBase | None
) -> list[SegmentInfo]:
    """Return the segments that recovery would accept, oldest first."""
    wal = path / WAL_NAME
    segments: list[SegmentInfo] = []
    next_number = 1
    if vfs.exists(wal):
        recovered = recover(wal, vfs, keyring, timeline, base)
        segments, next_number = recovered.segments, recovered.next_number
    if next_number == 1 and has_log_begun(path, vfs):
        raise missing_log(wal)
    return segments
