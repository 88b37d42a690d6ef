"""Lets only a few large listings work at a time, the smaller ones first.

Otherwise hundreds of them would stand before each small request, in the queues for memory and for
turns of the loop. The order is that of weighted fair queueing, so no listing waits for ever.
"""

from __future__ import annotations

import asyncio
from heapq import heappop, heappush
from itertools import count
from typing import Final

# One can work while the other waits for the cluster.
RUNNING_MAX: Final = 2


class ListingQueue:
    """Each `enter` that returns needs one `leave`."""

    def __init__(self) -> None:
        self._running_count = 0
        # A heap with at most one element for each connection.
        self._waiting: list[tuple[float, int, int, asyncio.Future[None]]] = []
        self._serials = count()
        # How many keys each waiting listing would have read by now, if all shared the time evenly.
        self._progress = 0.0

    async def enter(self, key_count: int) -> None:
        """Return when a listing of about so many keys may work."""
        if self._running_count < RUNNING_MAX:
            self._running_count += 1
            return
        ready = asyncio.get_running_loop().create_future()
        heappush(self._waiting, (self._progress + key_count, next(self._serials), key_count, ready))
        await ready

    def leave(self) -> None:
        """Let the next listing work."""
        while self._waiting:
            *_, key_count, ready = heappop(self._waiting)
            if not ready.cancelled():
                self._progress += key_count / (len(self._waiting) + 1)
                ready.set_result(None)
                return
        self._running_count -= 1
