"""Lets only a few searches for a connection begin in each turn of an event loop.

After a failover, thousands of clients may share one loop. If all dialed in the same turn, each step
of a dial would wait for that step of all others, and all would run out of time together.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final
from weakref import WeakKeyDictionary

DIALS_PER_TURN_MAX: Final = 16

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


def _admit(loop: asyncio.AbstractEventLoop) -> None:
    queue = _queues[loop]
    if not queue:
        del _queues[loop]
        return
    for _ in range(min(DIALS_PER_TURN_MAX, len(queue))):
        if not (turn := queue.popleft()).done():
            turn.set_result(None)
    loop.call_soon(_admit, loop)
