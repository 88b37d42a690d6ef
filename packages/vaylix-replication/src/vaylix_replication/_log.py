"""The log of a node: what is on disk, what is being written, and the term of each entry.

Positions, from left to right:

    base ----- evicted ----- durable ----- handed ----- last
         on disk only | in memory, and on disk up to `durable_index`

`base` is the end of the snapshot before the log. Batches that are not durable are always in memory.
Durable ones stay there up to a bound, because followers and the state machine need the newest.
Terms of all entries are in memory as runs, so that comparing logs never touches the disk.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING, Final

from vaylix_replication._batch import CONTROL_KINDS, Batch
from vaylix_replication._batch_rules import batch_cost_bytes, last_index_of
from vaylix_replication._compiling import mypyc_attr
from vaylix_replication.errors import CorruptionError

if TYPE_CHECKING:
    from vaylix_replication.ports import LogReader, SnapshotMeta


_START_READ_BYTES: Final = 1024 * 1024
_NEWEST_COUNT: Final = 4


@mypyc_attr(serializable=True)
class RaftLog:
    """The batches after a snapshot.

    Invariants: `base_index <= handed_index <= last_index` and `durable_index <= handed_index`;
    batches are contiguous and their terms never decrease; all positions are ends of batches.
    `durable_index` is 0 from `restore` until the snapshot is on disk, otherwise at least the base.
    """

    def __init__(self, reader: LogReader, snapshot: SnapshotMeta, window_bytes_max: int) -> None:
        self._reader = reader
        self._window_bytes_max = window_bytes_max
        self._reset(snapshot)
        # The truncation that the next write to disk must do first, None when there is none.
        self.pending_truncation: int | None = None

    def _reset(self, snapshot: SnapshotMeta) -> None:
        self.base_index = self.last_index = snapshot.index
        self.base_term = self.last_term = snapshot.term
        self.base_checksum = self.last_checksum = snapshot.checksum
        self.base_time_ms = snapshot.time_ms
        self.handed_index = self.durable_index = snapshot.index
        # Batches in memory with the index of the last entry of each, and the cost of all of them.
        self._window: list[Batch] = []
        self._lasts: list[int] = []
        self.window_bytes = 0
        # Entries from _run_starts[i] on have the term _run_terms[i], up to the next run.
        self._run_starts = [snapshot.index]
        self._run_terms = [snapshot.term]

    # -- Reading ------------------------------------------------------------------------------

    def load(self) -> list[Batch]:
        """Load the log from disk at startup; return the batches whose kind concerns the core."""
        control: list[Batch] = []
        while self.last_index < self._reader.last_index:
            for batch in self._reader.read(self.last_index + 1, _START_READ_BYTES):
                self.append(batch)
                if batch.kind in CONTROL_KINDS:
                    control.append(batch)
            self.handed_index = self.durable_index = self.last_index
            self.evict()
        return control

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry or of the base, None for what is not in the log."""
        if index == self.last_index:
            return self.last_term
        if not self.base_index <= index < self.last_index:
            return None
        return self._run_terms[bisect_right(self._run_starts, index) - 1]

    def checksum_at(self, index: int) -> int | None:
        """Return the checksum of the batch that ends at `index`, None when none ends there."""
        if index == self.last_index:
            return self.last_checksum
        if index == self.base_index:
            return self.base_checksum
        batch = self.find(index)
        return batch.checksum if last_index_of(batch) == index else None

    def time_ms_at(self, index: int) -> int:
        """Return the time of the batch that holds an entry, or of the base."""
        return self.base_time_ms if index == self.base_index else self.find(index).timestamp_ms

    def find(self, index: int) -> Batch:
        """Return the batch that holds an entry of the log."""
        assert self.base_index < index <= self.last_index
        if self._is_in_memory(index):
            return self._window[self._count_before(index)]
        return self._reader.read(index, 0)[0]

    def boundary_at_or_before(self, index: int) -> int:
        """Return the largest end of a batch, or the base, that is at most `index`."""
        if index >= self.last_index:
            return self.last_index
        if index <= self.base_index:
            return self.base_index
        batch = self.find(index)
        return index if last_index_of(batch) == index else batch.first_index - 1

    def last_index_with_term_at_most(self, term: int, index: int) -> int:
        """Return the largest index up to `index` whose term is `term` or less.

        Everything above it cannot match a log that has `term` at `index`, so a whole run of
        mismatches is skipped in one step (dissertation 3.3, end). May be below the base.
        """
        index = min(index, self.last_index)
        run = bisect_right(self._run_starts, index) - 1
        while run >= 0 and self._run_terms[run] > term:
            index = self._run_starts[run] - 1
            run -= 1
        return max(index, 0)

    def read(self, index: int, bytes_max: int) -> tuple[Batch, ...]:
        """Return at least one batch from the one that starts at `index` on, within the bound."""
        assert self.base_index < index <= self.last_index
        if not self._is_in_memory(index):
            batches = tuple(self._reader.read(index, bytes_max))
            assert batches
            assert batches[0].first_index == index
            return batches
        start = self._count_before(index)
        assert self._window[start].first_index == index
        end, cost = start, 0
        for end in range(start, len(self._window)):
            cost += batch_cost_bytes(self._window[end])
            if cost > bytes_max and end > start:
                return tuple(self._window[start:end])
        return tuple(self._window[start : end + 1])

    def unhanded(self) -> tuple[Batch, ...]:
        """Return the batches that no write contains yet, and mark them as handed out."""
        start = self._count_before(self.handed_index + 1)
        self.handed_index = self.last_index
        return tuple(self._window[start:])

    def _is_in_memory(self, index: int) -> bool:
        return bool(self._window) and index >= self._window[0].first_index

    def _count_before(self, index: int) -> int:
        """Return how many batches in memory end before an entry."""
        lasts = self._lasts
        # Most entries that are asked for are among the newest, and a search misses the CPU's cache.
        for count in range(len(lasts), max(0, len(lasts) - _NEWEST_COUNT), -1):
            if lasts[count - 1] < index:
                return count
        return bisect_left(lasts, index)

    # -- Changing -----------------------------------------------------------------------------

    def append(self, batch: Batch) -> None:
        """Add one batch at the end."""
        assert batch.first_index == self.last_index + 1
        assert batch.term >= self.last_term
        if batch.term != self.last_term:
            self._run_starts.append(batch.first_index)
            self._run_terms.append(batch.term)
            self.last_term = batch.term
        self.last_index = last_index = last_index_of(batch)
        self.last_checksum = batch.checksum
        self._window.append(batch)
        self._lasts.append(last_index)
        self.window_bytes += batch_cost_bytes(batch)

    def truncate_after(self, index: int) -> None:
        """Truncate everything after `index`, the end of a batch. Only followers do this."""
        assert self.base_index <= index < self.last_index
        checksum, term = self.checksum_at(index), self.term_at(index)
        assert checksum is not None
        assert term is not None
        keep = self._count_before(index + 1)
        self.window_bytes -= sum(batch_cost_bytes(batch) for batch in self._window[keep:])
        del self._window[keep:], self._lasts[keep:]
        runs = bisect_right(self._run_starts, index)
        del self._run_starts[runs:], self._run_terms[runs:]
        self.last_index, self.last_term, self.last_checksum = index, term, checksum
        if index < self.handed_index:
            cut = self.pending_truncation
            self.pending_truncation = index if cut is None else min(cut, index)
            self.handed_index = index
        self.durable_index = min(self.durable_index, index)

    def compact(self, index: int) -> None:
        """Make `index`, the durable end of a batch, the new base. A snapshot holds all before it.

        The driver calls this before it removes anything from the disk, so `find` still works.
        """
        if index <= self.base_index:
            return
        if index > self.durable_index:
            raise CorruptionError(f"compacted at {index}, beyond the durable log")
        checksum, term = self.checksum_at(index), self.term_at(index)
        assert checksum is not None
        assert term is not None
        self.base_time_ms = self.time_ms_at(index)
        drop = self._count_before(index + 1)
        self._forget(drop)
        run = bisect_right(self._run_starts, index) - 1
        del self._run_starts[:run], self._run_terms[:run]
        self._run_starts[0] = index
        self.base_index, self.base_term, self.base_checksum = index, term, checksum

    def restore(self, snapshot: SnapshotMeta) -> None:
        """Replace the whole log by a snapshot; nothing of it is on disk yet."""
        self._reset(snapshot)
        self.durable_index = 0
        self.pending_truncation = None

    def evict(self) -> None:
        """Drop the oldest batches from memory while their size exceeds the bound.

        Only durable batches are dropped, applied or not: otherwise a node that must not apply what
        it receives would keep all of it. Up to a quarter more than the bound may be kept, so that a
        long list is not moved for every batch.
        """
        if self.window_bytes <= self._window_bytes_max + self._window_bytes_max // 4:
            return
        drop, size = 0, self.window_bytes
        while size > self._window_bytes_max and self._lasts[drop] <= self.durable_index:
            size -= batch_cost_bytes(self._window[drop])
            drop += 1
        self._forget(drop)

    def _forget(self, count: int) -> None:
        self.window_bytes -= sum(batch_cost_bytes(batch) for batch in self._window[:count])
        del self._window[:count], self._lasts[:count]
