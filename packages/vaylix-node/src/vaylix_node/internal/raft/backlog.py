"""The uncommitted batches of a leader; their bounds put backpressure on proposals."""

from __future__ import annotations

from collections import deque
from typing import Final

# More would only wait longer.
BATCHES_MAX: Final = 16
BATCHES_BYTES_MAX: Final = 8 * 1024 * 1024
# A batch costs the nodes as much as some thirty commands in it. So the next one accumulates until
# the commit; batches are pipelined only where network or disk make that slow.
SPACING_SECONDS: Final = 0.008


class Backlog:
    """Counts the batches in flight, and measures their latency. Times are in seconds."""

    def __init__(self) -> None:
        # (last index, bytes, when it began), oldest first.
        self._batches: deque[tuple[int, int, float]] = deque()
        self._bytes = 0
        self._committed_count = 0
        self._seconds = 0.0

    def __len__(self) -> int:
        return len(self._batches)

    def is_full(self, now: float) -> bool:
        """Return whether no further batch may begin now."""
        batches = self._batches
        return bool(batches) and (
            now - batches[-1][2] < SPACING_SECONDS
            or len(batches) >= BATCHES_MAX
            or self._bytes >= BATCHES_BYTES_MAX
        )

    @property
    def latency_ms(self) -> int:
        """How long batches took to their commit, on average."""
        return round(1000 * self._seconds / max(1, self._committed_count))

    def add(self, last_index: int, size_bytes: int, now: float) -> None:
        """Record a batch that was proposed."""
        self._batches.append((last_index, size_bytes, now))
        self._bytes += size_bytes

    def has_batch_until(self, index: int) -> bool:
        """Return whether a batch in flight ends at this entry, or before it."""
        return bool(self._batches) and self._batches[0][0] <= index

    def commit(self, index: int, now: float) -> None:
        """Record that everything up to an entry is committed."""
        while self.has_batch_until(index):
            _, size_bytes, began = self._batches.popleft()
            self._bytes -= size_bytes
            self._committed_count += 1
            self._seconds += now - began

    def clear(self) -> None:
        """Forget all: this node does not lead any more."""
        self._batches.clear()
        self._bytes = 0
