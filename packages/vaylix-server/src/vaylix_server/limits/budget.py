"""One budget for the memory that requests take until they are answered.

Connections report their buffers after the fact: unfinished requests, open transactions and unread
replies. They cannot all wait for memory, since only more input completes a request. So from half of
their share on they go on one at a time (`throttle`), and beyond it one is evicted, if possible one
that makes no progress. Connections without a login have a smaller share within it, so that they
cannot crowd out users.

The services of plugins reserve memory before they use it, and wait until it is free. They get what
the connections leave, which is at least a quarter: idle connections cannot starve them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final

from vaylix_server.limits.throttle import Holder, Throttle

if TYPE_CHECKING:
    from collections.abc import Callable


_LIMIT_SHARE: Final = 0.25
# The share of the connections then holds the largest VTP2 transaction and the largest request.
_BYTES_MIN: Final = 32 * 1024 * 1024
_BYTES_WITHOUT_LIMIT: Final = 512 * 1024 * 1024
# The largest reply of a plugin. It is copied up to three times on its way to the socket.
_REPLY_BYTES_MAX: Final = 64 * 1024 * 1024
# For all connections without a login, however large the budget is.
UNAUTHENTICATED_BYTES_MAX = 32 * 1024 * 1024
# Long enough for a turn of the loop, in which closed connections free their buffers.
_DRAIN_SECONDS: Final = 0.001


def budget_bytes(memory_limit_bytes: int | None) -> int:
    """Return the size of the budget under a memory limit."""
    if memory_limit_bytes is None:
        return _BYTES_WITHOUT_LIMIT
    return max(_BYTES_MIN, int(memory_limit_bytes * _LIMIT_SHARE))


class _Share:
    """The buffers of some connections, and their bound."""

    def __init__(self) -> None:
        self.limit_bytes = 0
        self.sizes: dict[Holder, int] = {}
        self.total_bytes = 0

    def note(self, holder: Holder, size_bytes: int) -> None:
        self.total_bytes += size_bytes - self.sizes.pop(holder, 0)
        if size_bytes:
            self.sizes[holder] = size_bytes


class Budget:
    """Implements `wire_protocols.MemoryBudget`. All methods run on the loop's thread."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = self._quarter_bytes = 0
        self.connections = _Share()
        self.unauthenticated = _Share()
        self.throttle = Throttle(0)
        # `resize` keeps it, since the keyspace and open connections hold copies.
        self.reply_bytes_max = min(limit_bytes // 4, _REPLY_BYTES_MAX)
        self.reserved_bytes = 0
        # Oldest first. A cancelled waiter is skipped when it is at the front.
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()
        # An evicted connection frees its buffers only after this turn of the loop, in which all
        # others could fill the budget many times over. So they wait while `is_draining`.
        self._evicted_bytes = 0
        self.is_draining = False
        # At most one for each connection.
        self._drain_waiters: deque[Callable[[], None]] = deque()
        self.resize(limit_bytes)

    def resize(self, limit_bytes: int) -> None:
        """Set the size. Connections beyond their share are evicted at the next `note_buffers`."""
        self._limit_bytes = limit_bytes
        self._quarter_bytes = quarter = limit_bytes // 4
        self.connections.limit_bytes = limit_bytes - quarter
        self.unauthenticated.limit_bytes = min(quarter, UNAUTHENTICATED_BYTES_MAX)
        self.throttle.threshold_bytes = self.connections.limit_bytes // 2
        self._grant()

    # For connections.

    def note_buffers(self, holder: Holder, size_bytes: int, *, has_login: bool = True) -> None:
        """Record what a connection holds now. This may evict it, or others."""
        connections, unauthenticated = self.connections, self.unauthenticated
        connections.note(holder, size_bytes)
        unauthenticated.note(holder, 0 if has_login else size_bytes)
        self.throttle.note(holder, size_bytes)
        while unauthenticated.total_bytes > unauthenticated.limit_bytes:
            largest = max(unauthenticated.sizes, key=unauthenticated.sizes.__getitem__)
            self._evict(largest, "too much buffered data without a login")
        while connections.total_bytes > connections.limit_bytes:
            victim, why = self._victim(holder)
            self._evict(
                victim,
                f"unfinished requests, open transactions and unread replies exceed "
                f"{connections.limit_bytes} bytes, and this connection {why}; send less "
                f"at once, or raise --max-memory-bytes",
            )
        self._grant()

    def when_drained(self, callback: Callable[[], None]) -> None:
        """Call back, in order, once `is_draining` has ended."""
        self._drain_waiters.append(callback)

    def _victim(self, reporter: Holder) -> tuple[Holder, str]:
        """Return the connection to evict, and why. `reporter` has just made progress."""
        sizes, limit_bytes = self.connections.sizes, self.connections.limit_bytes
        # Closing a connection far below the average would free next to nothing.
        large = [each for each, size in sizes.items() if 4 * size * len(sizes) >= limit_bytes]
        large.sort(key=sizes.__getitem__, reverse=True)
        others = [each for each in large if each is not reporter]
        idle = next(filter(self.throttle.is_stalled, others), None)
        # A short pause counts, too, unless one connection takes far more than its part.
        if idle is None and sizes[large[0]] <= limit_bytes // 4:
            idle = next((each for each in others if each.awaits_client()), None)
        if idle is None or idle is large[0]:
            return large[0], "held the most"
        return idle, "made no progress"

    def _evict(self, victim: Holder, reason: str) -> None:
        if not self._evicted_bytes:
            asyncio.get_running_loop().call_later(_DRAIN_SECONDS, self._end_draining)
        self._evicted_bytes += self.connections.sizes[victim]
        self.is_draining = self._evicted_bytes > self._quarter_bytes
        self.connections.note(victim, 0)
        self.unauthenticated.note(victim, 0)
        self.throttle.note(victim, 0)
        victim.evict(reason)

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
