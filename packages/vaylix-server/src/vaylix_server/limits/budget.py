"""One budget for the memory that requests take until they are answered.

The services of plugins reserve memory before they use it, and wait until it is free.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

__all__ = ["Budget", "budget_bytes"]

_LIMIT_SHARE: Final = 0.25
# Half of it holds the largest request that the settings allow, and its reply.
_BYTES_MIN: Final = 32 * 1024 * 1024
_BYTES_WITHOUT_LIMIT: Final = 512 * 1024 * 1024


def budget_bytes(memory_limit_bytes: int | None) -> int:
    """Return the size of the budget under a memory limit."""
    if memory_limit_bytes is None:
        return _BYTES_WITHOUT_LIMIT
    return max(_BYTES_MIN, int(memory_limit_bytes * _LIMIT_SHARE))


class Budget:
    """Implements `wire_protocols.MemoryBudget`. All methods run on the loop's thread."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.reserved_bytes = 0
        # Oldest first. A cancelled waiter is skipped when it is at the front.
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()

    def try_acquire(self, size_bytes: int) -> bool:
        """Reserve memory if that needs no waiting; return whether it is reserved."""
        if size_bytes and (self._waiters or not self._fits(size_bytes)):
            return False
        self.reserved_bytes += size_bytes
        return True

    async def acquire(self, size_bytes: int) -> None:
        """Reserve memory, behind all earlier calls. A cancelled call has reserved nothing."""
        if self.try_acquire(size_bytes):
            return
        granted = asyncio.get_running_loop().create_future()
        self._waiters.append((size_bytes, granted))
        try:
            await granted
        except asyncio.CancelledError:
            # The task can be cancelled between the grant and its next step.
            self.release(0 if granted.cancelled() else size_bytes)
            raise

    def release(self, size_bytes: int) -> None:
        """Return reserved memory, at once or in parts."""
        assert 0 <= size_bytes <= self.reserved_bytes
        self.reserved_bytes -= size_bytes
        self._grant()

    def _fits(self, size_bytes: int) -> bool:
        return not self.reserved_bytes or self.reserved_bytes + size_bytes <= self.limit_bytes

    def _grant(self) -> None:
        while self._waiters:
            size_bytes, granted = self._waiters[0]
            if not granted.cancelled():
                if not self._fits(size_bytes):
                    return
                self.reserved_bytes += size_bytes
                granted.set_result(None)
            self._waiters.popleft()
