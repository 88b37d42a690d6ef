"""Keeps dials from running out of time only because their event loop is busy.

After a failover, thousands of clients may share one loop. If all dialed in the same turn, each step
of a dial would wait for that step of all others. So only a few begin in each turn. And a node has
not failed to answer before the loop has had the turns that a dial needs.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from typing import Final
from weakref import WeakKeyDictionary

DIALS_PER_TURN: Final = 8
# A loop with other work has long turns, so one more may begin for each such part of the last turn.
# It is more than a dial takes, or the dials themselves would make each turn longer than the last.
_CPU_SECONDS_PER_DIAL: Final = 0.004
# More than TCP, TLS and the hello need.
_HELLO_TURNS: Final = 24

# A loop has a queue from one dial until a turn in which none waits. Each client adds one at most.
_queues: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, deque[asyncio.Future[None]]]] = (
    WeakKeyDictionary()
)


async def wait_to_dial() -> None:
    """Return when the caller may dial: at once, unless others have just done so."""
    loop = asyncio.get_running_loop()
    queue = _queues.get(loop)
    if queue is None:
        _queues[loop] = deque()
        loop.call_soon(_admit, loop, time.thread_time())
    else:
        queue.append(waiter := loop.create_future())
        await waiter


class HelloTimer:
    """Ends `timeout` after `seconds` and some further turns of the loop, unless it is closed."""

    def __init__(self, timeout: asyncio.Timeout, seconds: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._timeout = timeout
        self._handle: asyncio.Handle = self._loop.call_later(seconds, self._count, _HELLO_TURNS)

    def close(self) -> None:
        """Leave the timeout as it is."""
        self._handle.cancel()

    def _count(self, turns: int) -> None:
        if turns:
            self._handle = self._loop.call_soon(self._count, turns - 1)
        elif not self._timeout.expired():
            self._timeout.reschedule(self._loop.time())


def _admit(loop: asyncio.AbstractEventLoop, turn_began: float) -> None:
    queue = _queues[loop]
    if not queue:
        del _queues[loop]
        return
    now = time.thread_time()
    count = DIALS_PER_TURN + int((now - turn_began) / _CPU_SECONDS_PER_DIAL)
    while queue and count:
        if not (waiter := queue.popleft()).done():
            waiter.set_result(None)
            count -= 1
    loop.call_soon(_admit, loop, now)
