"""Keeps dials from running out of time only because their event loop is busy.

After a failover, thousands of clients may share one loop. If all dialed in the same turn, each step
of a dial would wait for that step of all others. So only a few begin in each turn. And a node has
not failed to answer before the loop has had the turns that a dial needs.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final
from weakref import WeakKeyDictionary

DIALS_PER_TURN_MAX: Final = 8
# More than TCP, TLS and the hello need.
_HELLO_TURNS: Final = 24

# A loop has a queue from one dial until a turn in which none waits. Each client adds one at most.
_queues: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, deque[asyncio.Future[None]]]] = (
    WeakKeyDictionary()
)


async def wait_for_turn() -> None:
    """Return when the caller may dial: at once, unless others have just done so."""
    loop = asyncio.get_running_loop()
    queue = _queues.get(loop)
    if queue is None:
        _queues[loop] = deque()
        loop.call_soon(_admit, loop)
    else:
        queue.append(turn := loop.create_future())
        await turn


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


def _admit(loop: asyncio.AbstractEventLoop) -> None:
    queue = _queues[loop]
    if not queue:
        del _queues[loop]
        return
    for _ in range(min(DIALS_PER_TURN_MAX, len(queue))):
        if not (turn := queue.popleft()).done():
            turn.set_result(None)
    loop.call_soon(_admit, loop)
