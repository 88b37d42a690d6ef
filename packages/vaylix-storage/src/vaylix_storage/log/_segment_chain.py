"""The chain of live segments, and every operation that changes it.

The segments before the active one are sealed: nothing is appended to them, and their valid part is
on the disk. Four changes are possible, and each is one file operation that a crash sees as done or
not done:

- `rotate` starts a segment after the active one, which is complete;
- `cut` starts a segment whose header says that less of an older one is valid;
- `reset` starts a segment that names no predecessor, which supersedes everything before it;
- `remove_before` removes the oldest segment, and then the next.

The first three are `SegmentFiles.start`. In the last, the directory is synced after each removal,
so that what is left has no hole whatever the disk does.

`read` and `first_index` need no lock against `append`, `rotate` and `remove_before`: a segment
joins `sealed` before it stops being `active`, and they look at `active` first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage.errors import LogOrderError
from vaylix_storage.log._segment_facts import Mark

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from vaylix_storage.format._batch import Batch, HardState
    from vaylix_storage.log._catalog import SegmentInfo
    from vaylix_storage.log._options import LogOptions
    from vaylix_storage.log._segment import SegmentWriter
    from vaylix_storage.log._segment_facts import SegmentStat
    from vaylix_storage.log._segment_files import SegmentFiles


class SegmentChain:
    """The segments of an open log, oldest first, and the writer of the last. Raises OSError."""

    __slots__ = ("active", "files", "sealed", "writer")

    def __init__(
        self,
        files: SegmentFiles,
        sealed: list[SegmentInfo],
        active: SegmentInfo,
        writer: SegmentWriter,
    ) -> None:
        self.files = files
        # Each of them has entries.
        self.sealed = sealed
        self.active = active
        self.writer = writer

    @property
    def first_index(self) -> int:
        """Index of the first entry, or that the first one would have."""
        active = self.active
        oldest = self.sealed[:1]
        return oldest[0].first_index if oldest else active.first_index

    @property
    def size_bytes(self) -> int:
        """Bytes of all live segments."""
        return sum(info.end.offset for info in self.sealed) + self.writer.position.offset

    def stats(self) -> tuple[SegmentStat, ...]:
        """Return the statistics of each segment without reading it."""
        sealed = [info.stat(is_sealed=True) for info in self.sealed]
        return (*sealed, self.active.stat(is_sealed=False))

    def is_full(self, options: LogOptions) -> bool:
        """Return whether the active segment is to be ended before the next append."""
        bound = options.segment_bytes_max
        return 0 < bound <= self.writer.position.offset and self.active.has_entries

    def has_room(self, size_bytes: int, options: LogOptions) -> bool:
        """Return whether frames of this size need neither another segment nor more space."""
        return self.writer.has_reserved(size_bytes) and not self.is_full(options)

    def append(self, body: bytes, batches: Sequence[Batch]) -> None:
        """Write the frame that holds these batches."""
        start = self.writer.position
        self.writer.append(body)
        self.active.extend(start, self.writer.position, batches)

    def rotate(self, hard_state: HardState) -> None:
        """End the active segment, which has entries; all of them are on the disk then."""
        old_info, old_writer = self.active, self.writer
        old_writer.finish()
        with self.files.changing_names():
            info, writer = self.files.start(old_info, old_info.last_index + 1, hard_state, ())
            self.sealed.append(old_info)
            self.active, self.writer = info, writer
            old_writer.close()
            self.files.tidy((old_info,), (), self.active.path)

    def cut(self, index: int, hard_state: HardState) -> None:
        """Start a segment after `index`, which is before the last index, durably.

        LogOrderError, with nothing changed, when `index` is inside a batch.
        """
        infos = [*self.sealed, self.active]
        sealed = [info for info in infos if info.first_index <= index]
        carried: list[Batch] = []
        if sealed:
            end, carried = self._find_cut(sealed[-1], index)
            if sealed[-1] is self.active:
                # The part that stays valid has to be on the disk before the new segment says so.
                self.writer.finish()
            # A copy: if what follows fails, what has been appended stays readable.
            sealed[-1] = sealed[-1].shortened(end)
            if not sealed[-1].has_entries:
                sealed.pop()
        first_index = carried[0].first_index if carried else index + 1
        self._replace(sealed, first_index, hard_state, carried)

    def reset(self, index: int, hard_state: HardState) -> None:
        """Forget all entries; the next one is `index` + 1."""
        self._replace([], index + 1, hard_state, [])

    def _replace(
        self,
        sealed: list[SegmentInfo],
        first_index: int,
        hard_state: HardState,
        carried: list[Batch],
    ) -> None:
        """Start a segment after `sealed`, and remove all others."""
        old_writer = self.writer
        infos = [*self.sealed, self.active]
        predecessor = sealed[-1] if sealed else None
        with self.files.changing_names():
            self.active, self.writer = self.files.start(
                predecessor, first_index, hard_state, [carried] if carried else ()
            )
            old_writer.close()
            self.sealed = sealed
            kept = {info.path for info in sealed}
            superseded = [info.path for info in infos if info.path not in kept]
            self.files.tidy(sealed, superseded, self.active.path)

    def remove_before(self, index: int) -> list[Path]:
        """Remove the sealed segments without an entry from `index` on; return their paths."""
        removed = [info for info in self.sealed if info.last_index < index]
        if removed:
            self.files.remove(self.sealed, len(removed))
        return [info.path for info in removed]

    def close_cleanly(self) -> None:
        """Give the active segment, which has got its closing frame, the name of a clean stop."""
        self.writer.finish()
        self.files.name_closed(self.active)

    def read(self, first_index: int, last_index: int) -> Iterator[Batch]:
        """Yield the batches that hold entries between two indexes of the log as it is now."""
        active = self.active
        live = self.sealed.copy()
        if not live or live[-1].first_index < active.first_index:
            live.append(active)
        infos = [
            info
            for info in live
            if info.last_index >= first_index and last_index >= info.first_index
        ]
        return _read(self.files, infos, first_index, last_index)

    def index_before(self, index: int, size_bytes: int) -> int:
        """Return the last marked entry at least so many bytes before `index`, or the first."""
        for info in reversed([*self.sealed, self.active]):
            if info.first_index <= index:
                self.files.load_marks(info)
                end = info.end if info.last_index <= index else info.mark_before(index).position
                if end.offset > size_bytes:
                    return min(
                        info.mark_before_offset(end.offset - size_bytes).last_index + 1, index
                    )
                size_bytes -= end.offset
        return self.first_index

    def _find_cut(self, info: SegmentInfo, index: int) -> tuple[Mark, list[Batch]]:
        """Return the new end of a segment, and the batches of the next frame that stay."""
        self.files.load_marks(info)
        before = info.mark_before(index)
        for start, end, batches in self.files.read_frames(info, before.position, info.end):
            if not batches:
                continue
            last = batches[-1]
            if last.last_index < index:
                before = Mark(end, last.last_index, last.timestamp_ms)
                continue
            kept = [batch for batch in batches if batch.last_index <= index]
            if not kept or kept[-1].last_index != index:
                raise LogOrderError(f"cannot cut after entry {index}: it is inside a batch")
            if len(kept) == len(batches):
                return Mark(end, index, last.timestamp_ms), []
            return Mark(start, before.last_index, before.last_timestamp_ms), kept
        raise AssertionError("an entry of a segment is in one of its frames")


def _read(
    files: SegmentFiles, infos: list[SegmentInfo], first_index: int, last_index: int
) -> Iterator[Batch]:
    for info in infos:
        if first_index > info.first_index:
            files.load_marks(info)
        start = info.mark_before(first_index).position
        for _, _, batches in files.read_frames(info, start, info.end):
            for batch in batches:
                if batch.first_index > last_index:
                    return
                if batch.last_index >= first_index:
                    yield batch
