"""The content of a restored directory: one snapshot, and the entries from there to the point."""

from __future__ import annotations

from contextlib import closing
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage.directory._builder import (
    BuiltDirectory,
    NewHistory,
    Section,
    not_as_written,
    read_back,
)
from vaylix_storage.errors import (
    CorruptionError,
    FileSystemError,
    KeyringError,
    StorageError,
)
from vaylix_storage.format._batch import Batch, BatchKind
from vaylix_storage.format._snapshot_format import SnapshotMeta
from vaylix_storage.offline._times import time_text
from vaylix_storage.offline.pitr._coverage import Shortfall, refusal_of, remedy_for_seconds
from vaylix_storage.offline.pitr._inspection import window_of
from vaylix_storage.offline.progress import progress_counter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.format._snapshot_format import SectionCounts
    from vaylix_storage.keys._key_providers import KeyProvider
    from vaylix_storage.offline.pitr._options import Point, RestoreOptions
    from vaylix_storage.offline.pitr.history import History, PastSnapshot

# Bytes of a new directory beside its contents, and more: a segment of the log must be able to grow.
_SPARE_BYTES: Final = 16 * 1024 * 1024


class RestorePlan:
    """One restore: which snapshot and which entries make up the target."""

    def __init__(
        self, source: Path, history: History, point: Point, options: RestoreOptions
    ) -> None:
        self._source = source
        self._history = history
        self._options = options
        self._sections: tuple[SectionCounts, ...] = ()
        self.index = self._resolve(point)
        self.base = self._choose_base()
        self._last_index = self.index

    @property
    def _base_index(self) -> int:
        return 0 if self.base is None else self.base.meta.index

    def _resolve(self, point: Point) -> int:
        """Return the last entry that the target shall hold. Raises RestorePointError."""
        history = self._history
        unconfirmed = self._options.include_unconfirmed
        limit = history.last_index if unconfirmed else history.committed_index
        index = point.sequence
        if point.timestamp_ms is not None:
            index = history.index_at(point.timestamp_ms, limit)
        if index is None or not 0 <= index <= limit or not list(history.bases_for(index)):
            # The window in the error is accurate only once the snapshots have been checked.
            history.check_snapshots()
            raise self._out_of_reach(point, index, limit)
        return index

    def _choose_base(self) -> PastSnapshot | None:
        """Return the newest snapshot that leads to the point and is whole; None: the beginning."""
        failure: StorageError | None = None
        for base in list(self._history.bases_for(self.index)):
            if base is None:
                return None
            try:
                self._sections = self._history.read_whole(base)
            except (CorruptionError, FileSystemError, KeyringError) as error:
                self._history.drop(base, error)
                failure = failure or error
                continue
            return base
        assert failure is not None, "a point that can be resolved has a base"
        self._history.check_snapshots()
        window = window_of(self._history)
        left = "nothing else can be restored" if window is None else f"the window is {window}"
        failure.remedy = "; ".join(filter(None, (failure.remedy, f"without it, {left}")))
        raise failure

    def new_history(self) -> NewHistory:
        """Return what the target shall hold, produced lazily."""
        meta = SnapshotMeta(index=0, term=0, timestamp_ms=0, created_at_ms=self._options.now_ms)
        if self.base is None:
            return NewHistory(meta, (), self._batches())
        old = self.base.meta
        meta = msgspec.structs.replace(old, created_at_ms=self._options.now_ms)
        return NewHistory(meta, self._copied_sections(self.base), self._batches())

    def check_space(self, path: Path) -> None:
        """Raise FileSystemError when there is too little."""
        if self._options.free_bytes is None:
            return
        free = self._options.free_bytes(path)
        needed = _SPARE_BYTES + self._history.bytes_for(self._base_index, self.index)
        needed += 0 if self.base is None else self.base.size_bytes
        if free < needed:
            raise FileSystemError(
                f"the restore needs up to {needed} bytes, but only {free} are free",
                path=path,
                remedy="free some space, or choose a target on another volume",
            )

    def verify(self, built: BuiltDirectory, vfs: Vfs, provider: KeyProvider) -> None:
        """Open what was built as a node would, and read all of it back."""
        total = self._chunk_count + self.index - self._base_index
        advance = progress_counter(self._options.progress, "verifying", total)
        advance(0)
        read_back(
            built,
            vfs=vfs,
            provider=provider,
            on_chunk=lambda _section, _plain: advance(1),
            on_batch=lambda batch: advance(batch.count),
        )
        if (built.last_index, built.snapshot.sections) != (self._last_index, self._sections):
            raise not_as_written(built.path)

    @property
    def _chunk_count(self) -> int:
        return sum(part.chunk_count for part in self._sections)

    def _batches(self) -> Iterator[Batch]:
        advance = progress_counter(
            self._options.progress, "restoring entries", self.index - self._base_index
        )
        term, timestamp_ms = 0, 0
        if self.base is not None:
            term, timestamp_ms = self.base.meta.term, self.base.meta.timestamp_ms
        for found in self._history.batches(self._base_index, self.index):
            batch = self._restored(found)
            term, timestamp_ms = batch.term, batch.timestamp_ms
            self._options.on_batch(batch)
            yield batch
            advance(batch.count)
        epilogue = self._options.epilogue
        for kind, payload in epilogue(self._history.batches_after(self.index)) if epilogue else ():
            self._last_index += 1
            yield Batch.create(
                first_index=self._last_index,
                count=1,
                term=term,
                kind=kind,
                timestamp_ms=timestamp_ms,
                payload=payload,
            )

    def _restored(self, batch: Batch) -> Batch:
        """Return a batch as the new history has it: cut at the point, and without old members."""
        count = min(batch.count, self.index - batch.first_index + 1)
        kind, payload = batch.kind, batch.payload
        if kind == BatchKind.CONFIGURATION:
            # The new history has one voter, which must not wait for the members of the old one.
            kind, payload = int(BatchKind.NOOP), b""
        elif count < batch.count:
            payload = self._options.cut(batch, count) if kind != BatchKind.NOOP else payload
        else:
            return batch
        return Batch.create(
            first_index=batch.first_index,
            count=count,
            term=batch.term,
            kind=kind,
            timestamp_ms=batch.timestamp_ms,
            payload=payload,
        )

    def _copied_sections(self, base: PastSnapshot) -> Iterator[Section]:
        """Yield the sections of a snapshot that has been read through and found whole."""
        advance = progress_counter(
            self._options.progress, "restoring a snapshot", self._chunk_count
        )
        with closing(self._history.open(base)) as reader:
            copied = _reported(reader.chunks(), self._options.on_chunk, advance)
            by_section = groupby(copied, key=itemgetter(0))
            for part in self._sections:
                chunks: Iterable[tuple[str, bytes]] = ()
                if part.chunk_count:
                    _, chunks = next(by_section)
                yield Section(part.name, _counted(chunks, part.item_count))
            # The end of the reader is the proof that all of it was right.
            assert next(by_section, None) is None

    def _out_of_reach(self, point: Point, index: int | None, limit: int) -> StorageError:
        window = window_of(self._history)
        if window is None:
            return self._history.nothing_left(self._source)
        what = f"entry {point.sequence}"
        remedy = "choose a point in the window, or name the archive that reaches further back"
        if point.timestamp_ms is not None:
            what = f"the time {time_text(point.timestamp_ms)}"
            begin_ms = window.earliest_timestamp_ms
            if window.earlier:
                begin_ms = window.earlier[0].earliest_timestamp_ms
            if index is None and point.timestamp_ms >= begin_ms:
                remedy += "; entries of that time are missing, so name an entry instead"
            remedy = remedy_for_seconds(point.timestamp_ms) or remedy
        if index is not None and limit < index <= self._history.last_index:
            remedy = "the entry is durable but not known to be committed: --include-unconfirmed"
        since = time_text(window.earliest_timestamp_ms) if window.earliest else "the beginning"
        span = f"from {since} to {time_text(window.latest_timestamp_ms)}"
        shortfall = Shortfall(f"{what} cannot be restored; the window is {window}, {span}", remedy)
        return refusal_of(shortfall, self._source, self._history, point, self._options)


def _reported(
    chunks: Iterable[tuple[str, bytes]],
    on_chunk: Callable[[str, bytes], None],
    advance: Callable[[int], None],
) -> Iterator[tuple[str, bytes]]:
    """Pass chunks on, and report progress once each has been consumed."""
    for chunk in chunks:
        on_chunk(*chunk)
        yield chunk
        advance(1)


def _counted(chunks: Iterable[tuple[str, bytes]], count: int) -> Iterator[tuple[bytes, int]]:
    """Yield chunks with numbers of items. Only their sum is known, and only it matters."""
    for _, plain in chunks:
        yield plain, count
        count = 0
