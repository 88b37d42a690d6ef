"""Read index requests that are repeated until one succeeds, so that they outlast a failover."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_server.write.read_confirmer import Confirmation, ReadConfirmer
    from vaylix_server.write.read_gate import Answer

__all__ = ["Confirmations"]

# A request or its reply may be lost, and the core waits an election timeout for it.
_REPEAT_TICKS: Final = 2


class _Waiter:
    __slots__ = ("asked_tick", "deadline", "done")

    def __init__(self, deadline: float, done: Answer, tick: int) -> None:
        self.deadline = deadline
        self.done = done
        self.asked_tick = tick


class Confirmations:
    """Those who wait until this node is current. Used on the loop's thread only.

    A connection has a bounded number of them.
    """

    def __init__(self, confirmer: ReadConfirmer) -> None:
        self._loop = asyncio.get_running_loop()
        self._confirmer = confirmer
        self._waiting: dict[_Waiter, None] = {}
        self._unasked: list[_Waiter] = []
        self._tick = 0

    def add(self, deadline: float, done: Answer) -> None:
        """Call `done` later with the time of the read, or with None after the deadline."""
        waiter = _Waiter(deadline, done, self._tick)
        self._waiting[waiter] = None
        self._unasked.append(waiter)

    def ask(self) -> None:
        """Send one request for all that were added since the last call."""
        asked, self._unasked = self._unasked, []
        if not asked:
            return

        def answered(confirmation: Confirmation) -> None:
            if isinstance(confirmation, int):
                self._end(asked, confirmation)

        for waiter in asked:
            waiter.asked_tick = self._tick
        self._confirmer.confirm(answered)

    def ask_again(self) -> None:
        """Let the next request be for all that wait: the leader has changed."""
        self._unasked = list(self._waiting)

    def tick(self) -> None:
        """End those whose deadline has passed, and repeat old requests with the next `ask`."""
        self._tick += 1
        now = self._loop.time()
        self._end([waiter for waiter in self._waiting if waiter.deadline <= now], None)
        oldest = self._tick - _REPEAT_TICKS
        self._unasked += [waiter for waiter in self._waiting if waiter.asked_tick <= oldest]

    def fail_all(self) -> None:
        """End all that wait with None."""
        self._unasked = []
        self._end(list(self._waiting), None)

    def _end(self, waiters: list[_Waiter], time_ms: int | None) -> None:
        for waiter in waiters:
            if waiter in self._waiting:
                del self._waiting[waiter]
                waiter.done(time_ms)
