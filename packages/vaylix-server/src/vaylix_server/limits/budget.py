"""One budget for the memory that requests take until they are answered.

Connections report their buffers after the fact: unfinished requests, open transactions and unread
replies. They cannot wait for memory, since only more input completes a request. So beyond their
share, the connection with the largest buffers is evicted. Connections without a login have a
smaller share within it, so that they cannot crowd out users.

The services of plugins reserve memory before they use it, and wait until it is free. They get what
the connections leave, which is at least a quarter: idle connections cannot starve them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable


_LIMIT_SHARE: Final = 0.25
# The share of the connections then holds the largest VTP2 transaction and the largest request.
_BYTES_MIN: Final = 32 * 1024 * 1024
_BYTES_WITHOUT_LIMIT: Final = 512 * 1024 * 1024
# For all connections without a login, however large the budget is.
UNAUTHENTICATED_BYTES_MAX = 32 * 1024 * 1024
# Long enough for a turn of the loop, in which closed connections free their buffers.
_DRAIN_SECONDS: Final = 0.001


def budget_bytes(memory_limit_bytes: int | None) -> int:
    """Return the size of the budget under a memory limit."""
    if memory_limit_bytes is None:
        return _BYTES_WITHOUT_LIMIT
    return max(_BYTES_MIN, int(memory_limit_bytes * _LIMIT_SHARE))


class Holder(Protocol):
    """A connection, as the budget sees it."""

    def evict(self, reason: str) -> None:
        """Close without waiting for anything, and report no buffers from now on."""


class _Share:
    """The buffers of some connections, and their bound."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.sizes: dict[Holder, int] = {}
        self.total_bytes = 0

    def note(self, holder: Holder, size_bytes: int) -> None:
        self.total_bytes += size_bytes - self.sizes.pop(holder, 0)
        if size_bytes:
            self.sizes[holder] = size_bytes


class Budget:
    """Implements `wire_protocols.MemoryBudget`. All methods run on the loop's thread."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._quarter_bytes = quarter = limit_bytes // 4
        self.connections = _Share(limit_bytes - quarter)
        self.unauthenticated = _Share(min(quarter, UNAUTHENTICATED_BYTES_MAX))
        self.reserved_bytes = 0
        # Oldest first. A cancelled waiter is skipped when it is at the front.
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()
        # An evicted connection frees its buffers only after this turn of the loop, in which all
        # others could fill the budget many times over. So they wait while `is_draining`.
        self._evicted_bytes = 0
        self.is_draining = False
        # At most one for each connection.
        self._drain_waiters: deque[Callable[[], None]] = deque()

    # For connections.

    def note_buffers(self, holder: Holder, size_bytes: int, *, has_login: bool = True) -> None:
        """Record what a connection holds now. This may evict it, or others."""
        connections, unauthenticated = self.connections, self.unauthenticated
        connections.note(holder, size_bytes)
        unauthenticated.note(holder, 0 if has_login else size_bytes)
        while unauthenticated.total_bytes > unauthenticated.limit_bytes:
            self._evict_largest(unauthenticated, "too much buffered data without a login")
        while connections.total_bytes > connections.limit_bytes:
            self._evict_largest(
                connections,
                f"unfinished requests, open transactions and unread replies exceed "
                f"{connections.limit_bytes} bytes, and this connection held the most; send less "
                f"at once, or raise --max-memory-bytes",
            )
        self._grant()

    def when_drained(self, callback: Callable[[], None]) -> None:
        """Call back, in order, once `is_draining` has ended."""
        self._drain_waiters.append(callback)

    def _evict_largest(self, share: _Share, reason: str) -> None:
        largest = max(share.sizes, key=share.sizes.__getitem__)
        if not self._evicted_bytes:
            asyncio.get_running_loop().call_later(_DRAIN_SECONDS, self._end_draining)
        self._evicted_bytes += share.sizes[largest]
        self.is_draining = self._evicted_bytes > self._quarter_bytes
        self.connections.note(largest, 0)
        self.unauthenticated.note(largest, 0)
        largest.evict(reason)

    def _end_draining(self) -> None:
        self._evicted_bytes, self.is_draining = 0, False
        while self._drain_waiters and not self.is_draining:
            self._drain_waiters.popleft()()

    # For services.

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
        free_bytes = self._limit_bytes - self.connections.total_bytes - self.reserved_bytes
        return size_bytes <= free_bytes or not self.reserved_bytes

    def _grant(self) -> None:
        while self._waiters:
            size_bytes, granted = self._waiters[0]
            if not granted.cancelled():
                if not self._fits(size_bytes):
                    return
                self.reserved_bytes += size_bytes
                granted.set_result(None)
            self._waiters.popleft()
