"""What all connections share: the requests in progress, and their turns on the event loop."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from typing import TYPE_CHECKING, Final, TypeAlias
from weakref import WeakValueDictionary

from vaylix_consul._clock import ClockWatch
from vaylix_consul._core.doubts import Doubts
from vaylix_consul._listing_queue import ListingQueue
from vaylix_consul._read_batches import ReadBatches

if TYPE_CHECKING:
    from vaylix_consul._core.responses import HttpError
    from vaylix_consul._indexes import Reading
    from vaylix_consul._runner import Runner
    from vaylix_server.wire_protocols import ServiceContext

    # The requests that wait for a reading. None tells one of them to read next.
    ReadingQueue: TypeAlias = deque[asyncio.Future[Reading | HttpError | None]]

# Work is measured in bytes to copy and encode. This much takes a few milliseconds.
TURN_BYTES: Final = 512 * 1024


class TurnBudget:
    """Spreads work over turns of the loop: one write can wake thousands of blocking queries."""

    def __init__(self) -> None:
        # At most one for each request in progress.
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._used_bytes = 0

    async def take(self, work_bytes: int) -> None:
        """Return when this much work may be done, behind all earlier calls."""
        if self._used_bytes < TURN_BYTES:
            self._use(work_bytes)
            return
        granted = asyncio.get_running_loop().create_future()
        self._waiting.append((work_bytes, granted))
        await granted

    def _use(self, work_bytes: int) -> None:
        if work_bytes and not self._used_bytes:
            asyncio.get_running_loop().call_soon(self._next_turn)
        self._used_bytes += work_bytes

    def _next_turn(self) -> None:
        self._used_bytes = 0
        while self._waiting and self._used_bytes < TURN_BYTES:
            work_bytes, granted = self._waiting.popleft()
            if not granted.cancelled():
                granted.set_result(None)
                self._use(work_bytes)


class ConsulService:
    """The `Service` of the port. A request is retried for `retry_seconds` during an election."""

    def __init__(self, context: ServiceContext, retry_seconds: float) -> None:
        if context.settings.data_engine is not None:
            raise ValueError("it does not work with a data engine; omit it, or --data-engine")
        self.context = context
        self.retry_seconds = retry_seconds
        self.reads = ReadBatches()
        self.turn_budget = TurnBudget()
        self.clock = ClockWatch(context.status)
        # Of `Store.attempt_in_queue`; at most one for each request in progress.
        self.queues: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        # Of `_shared_readings`, by what is being read.
        self.reading_queues: dict[object, ReadingQueue] = {}
        # By the allowance of the listings.
        self.listing_queues: defaultdict[int, ListingQueue] = defaultdict(ListingQueue)
        self.doubts = Doubts()
        self.running: set[Runner] = set()

    async def start(self) -> None:
        """Watch the clock, and have removals recorded. Sessions expire without a task."""
        self.clock.start()
        self.context.status.remember_removals()

    async def stop(self) -> None:
        """Cancel the requests whose clients have left."""
        self.clock.stop()
        for runner in list(self.running):
            runner.cancel()
