"""Admission to a connection, with backpressure: many concurrent calls, or one MULTI.

Rules:

1. At most `inside_max` calls are inside at once; later ones wait.
2. While a transaction owns the gate, no other call enters. Calls that entered before stay inside:
   their requests are ahead on the wire, so the owner need not wait for their answers.
3. Strictly first come, first served, calls and owners in one queue. A stream of calls therefore
   cannot starve a transaction, nor the other way round. An admitted waiter resumes a turn of the
   loop later, so new calls queue until it has.
4. A waiter that is cancelled just as it is admitted hands the admission to the next.
5. A closed gate refuses all calls, including those that wait.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client.errors import ClientError


class _Waiter(msgspec.Struct, eq=False):
    admitted: asyncio.Future[None]
    is_owner: bool


class Gate:
    """See the rules above. Belongs to one event loop; not thread-safe."""

    __slots__ = ("_inside", "_inside_max", "_owned", "_queue", "_refusal", "_resuming")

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
            await self._wait(is_owner=False)

    def leave(self) -> None:
        """Undo one `enter`."""
        assert self._inside, "left more often than entered"
        self._inside -= 1
        self._wake()

    async def own(self) -> None:
        """Wait for admission, then own the gate. Raise the error the gate was closed with."""
        if self._queue or self._resuming or self._owned or self._refusal:
            await self._wait(is_owner=True)
        else:
            self._owned = True

    def disown(self) -> None:
        """Undo `own`."""
        assert self._owned, "not owned"
        self._owned = False
        self._wake()

    def close(self, refusal: Callable[[], ClientError]) -> None:
        """Refuse all calls from now on, including those that wait, each with its own error."""
        self._refusal = refusal
        while self._queue:
            waiter, _ = self._queue.popitem(last=False)
            if not waiter.admitted.done():
                waiter.admitted.set_exception(refusal())

    async def _wait(self, *, is_owner: bool) -> None:
        if self._refusal is not None:
            raise self._refusal()
        waiter = _Waiter(asyncio.get_running_loop().create_future(), is_owner=is_owner)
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
        if waiter.is_owner:
            self.disown()
        else:
            self.leave()

    def _wake(self) -> None:
        while self._queue and not self._owned:
            waiter = next(iter(self._queue))
            if not waiter.is_owner and self._inside >= self._inside_max:
                return
            del self._queue[waiter]
            if waiter.admitted.done():
                continue
            self._owned = waiter.is_owner
            self._inside += not waiter.is_owner
            self._resuming += 1
            waiter.admitted.set_result(None)
