"""The part of the server's memory budget that one batch holds.

A batch does not know in advance how large its values are. It begins with little, and takes more
while that needs no waiting. Otherwise it drops its copies, returns all, and waits for the larger
amount. No batch waits while it holds anything, so batches cannot deadlock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_server.wire_protocols import MemoryBudget


class AllowanceError(Exception):
    """The attempt must start again, since it needs more memory than it has reserved."""


class Allowance:
    """Memory for the values that a batch reads, writes and returns."""

    def __init__(self, budget: MemoryBudget) -> None:
        self._budget = budget
        self.held_bytes = self._wanted_bytes = 0

    async def wait(self, size_bytes: int) -> None:
        """Hold at least this much, and what `cover` has lacked. Call it without any copies."""
        size_bytes = max(size_bytes, self._wanted_bytes)
        if size_bytes > self.held_bytes:
            self.release()
            await self._budget.acquire(size_bytes)
            self.held_bytes = size_bytes

    def cover(self, size_bytes: int) -> None:
        """Hold at least this much; raises AllowanceError if that needs waiting."""
        if size_bytes <= self.held_bytes:
            return
        # With a margin, so that the number of attempts grows only with the logarithm of the size.
        self._wanted_bytes = size_bytes + size_bytes // 2
        if not self._budget.try_acquire(self._wanted_bytes - self.held_bytes):
            raise AllowanceError
        self.held_bytes = self._wanted_bytes

    def release(self) -> None:
        """Return all."""
        self._budget.release(self.held_bytes)
        self.held_bytes = 0
