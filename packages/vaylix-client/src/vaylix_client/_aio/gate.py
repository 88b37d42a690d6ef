"""Admission to a connection, with backpressure: many concurrent calls, or one transaction.

Rules:

1. At most `inside_max` calls are inside at once; later ones wait.
2. While a transaction owns the gate, no other call enters. Calls that entered before stay inside:
   their requests are ahead on the wire, so the owner need not wait for their answers.
3. Strictly first come, first served, calls and owners in one queue. A stream of calls therefore
   cannot starve a transaction, nor the other way round. An admitted waiter resumes a turn of the
   loop later, so new calls queue until it has.
4. A waiter that is cancelled just as it is admitted hands the admission to the next.
5. A closed gate refuses all calls, including those that wait.
6. An owner that has succeeded lets transactions with a `Share` enter like calls, if they were
   waiting before it sent its EXEC. A fault that began before them would have stopped the owner,
   so they are still "not sent" after such a fault. An owner that only reads shows nothing about
   writes, and lets only readers enter.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client.errors import ClientError


class Share:
    """Lets a transaction enter under rule 6, where each of its requests counts as a call."""

    __slots__ = ("is_granted", "number", "reads_only", "request_count")

    def __init__(self, request_count: int, *, reads_only: bool) -> None:
        self.request_count = request_count
        self.reads_only = reads_only
        # Set by the gate: the order of its arrival, and whether it has entered like a call.
        self.number = 0
        self.is_granted = False


class _Waiter:
    __slots__ = ("admitted", "share", "slots")

    def __init__(self, admitted: asyncio.Future[None], slots: int, share: Share | None) -> None:
        self.admitted = admitted
        # How many calls it counts as; 0 for an owner.
        self.slots = slots
        self.share = share


class Gate:
    """See the rules above. Belongs to one event loop; not thread-safe."""

    __slots__ = (
        "_inside",
        "_inside_max",
        "_owned",
        "_queue",
        "_refusal",
        "_resuming",
        "_shared_count",
        "_shares_writes",
        "share_count",
    )

    def __init__(self, inside_max: int) -> None:
        assert inside_max >= 1
        self._inside_max = inside_max
        self._inside = 0
        self._owned = False
        # The waiters that are admitted, and whose tasks have not run yet.
        self._resuming = 0
        # Ordered, and any of them can be removed in constant time.
        self._queue: OrderedDict[_Waiter, None] = OrderedDict()
        self._refusal: Callable[[], ClientError] | None = None
        self.share_count = 0
        """How many transactions have arrived with a `Share`."""
        # The arguments of the latest `disown`.
        self._shared_count = 0
        self._shares_writes = False

    @property
    def is_idle(self) -> bool:
        """Whether no call is inside and no transaction owns the gate, so that none waits."""
        return not self._inside and not self._owned

    def try_enter(self, *, continues_batch: bool = False) -> bool:
        """Enter if that is possible without waiting. The fast path of every call."""
        if self._resuming and not continues_batch:
            return False
        if self._queue or self._owned or self._inside >= self._inside_max or self._refusal:
            return False
        self._inside += 1
        return True

    async def enter(self) -> None:
        """Wait for admission, then enter. Raise the error the gate was closed with."""
        if not self.try_enter():
            await self._wait(1, None)

    def leave(self, slots: int = 1) -> None:
        """Undo one `enter`, or a `Share` of so many requests."""
        assert self._inside >= slots, "left more often than entered"
        self._inside -= slots
        self._wake()

    async def own(self, share: Share | None = None) -> None:
        """Wait for admission, then own the gate, unless `share` is granted.

        Raise the error the gate was closed with.
        """
        if share is not None:
            share.number, self.share_count = self.share_count, self.share_count + 1
        if self._queue or self._resuming or self._owned or self._refusal:
            await self._wait(0, share)
        else:
            self._owned = True

    def disown(self, shared_count: int = 0, *, has_written: bool = False) -> None:
        """Undo `own`. An owner that has succeeded passes the `share_count` from before its EXEC."""
        assert self._owned, "not owned"
        self._owned = False
        self._shared_count, self._shares_writes = shared_count, has_written
        self._wake()

    def close(self, refusal: Callable[[], ClientError]) -> None:
        """Refuse all calls from now on, including those that wait, each with its own error."""
        self._refusal = refusal
        while self._queue:
            waiter, _ = self._queue.popitem(last=False)
            if not waiter.admitted.done():
                waiter.admitted.set_exception(refusal())

    async def _wait(self, slots: int, share: Share | None) -> None:
        if self._refusal is not None:
            raise self._refusal()
        waiter = _Waiter(asyncio.get_running_loop().create_future(), slots, share)
        self._queue[waiter] = None
        try:
            await waiter.admitted
        except asyncio.CancelledError:
            if (
                waiter.admitted.done()
                and not waiter.admitted.cancelled()
                and not waiter.admitted.exception()
            ):
                self._resuming -= 1
                self._give_back(waiter)
            elif waiter in self._queue:
                del self._queue[waiter]
                # The next ones may fit where this one did not: an owner in front holds back calls
                # that could enter.
                self._wake()
            raise
        self._resuming -= 1
        self._wake()

    def _give_back(self, waiter: _Waiter) -> None:
        if waiter.slots:
            self.leave(waiter.slots)
        else:
            self.disown()

    def _grants(self, share: Share) -> bool:
        return (
            share.number < self._shared_count
            and (self._shares_writes or share.reads_only)
            and share.request_count <= self._inside_max
        )

    def _wake(self) -> None:
        while self._queue and not self._owned:
            waiter = next(iter(self._queue))
            if (share := waiter.share) is not None:
                share.is_granted = self._grants(share)
                waiter.slots = share.request_count if share.is_granted else 0
            if self._inside + waiter.slots > self._inside_max:
                return
            del self._queue[waiter]
            if waiter.admitted.done():
                continue
            self._owned = not waiter.slots
            self._inside += waiter.slots
            self._resuming += 1
            waiter.admitted.set_result(None)
