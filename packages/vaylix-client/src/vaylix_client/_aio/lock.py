"""The lock of the asyncio client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Self

from vaylix_client._aio import timeouts
from vaylix_client._aio.lock_keeper import LockKeeper
from vaylix_client._base.arguments import value_bytes
from vaylix_client._connection.steps import Steps
from vaylix_client._locks import lock_clock as clock
from vaylix_client._locks import nesting
from vaylix_client._locks.lock_base import LockBase
from vaylix_client._locks.lock_steps import Acquisition, abandon, change_value, release, renew

if TYPE_CHECKING:
    from vaylix_client._base.arguments import Value
    from vaylix_client._locks.lease import Lease


class _LostEvent(asyncio.Event):
    """Reads the clock itself, so it is right also after the event loop was blocked."""

    def __init__(self, lease: Lease) -> None:
        super().__init__()
        self._lease = lease

    def is_set(self) -> bool:
        if not self._lease.is_ended and self._lease.is_lost(clock.now()):
            self.set()
        return super().is_set()


class Lock(LockBase[Callable[[Steps[None]], Coroutine[None, None, None]], LockKeeper]):
    """A lock that renews itself: `async with client.lock(name) as lock:`.

    Entering the block calls `acquire`. Leaving it releases the lock, and raises `LockLostError` if
    the lock was lost, for example by expiring. If the block raises an exception of its own, that
    exception gets the `LockLostError` as a note instead.

    Losing the lock never interrupts the block, so check the event `lost`. To protect writes to
    Vaylix, call `check(lock)` in their transaction, which then fails if the lock was lost. To
    protect writes to another system, send it the fencing `token`: each holder gets a higher number,
    so that system can refuse an earlier holder. While the event loop is blocked, the lock is not
    renewed.
    """

    _lost: _LostEvent

    @property
    def lost(self) -> asyncio.Event:
        """An event that is set once the lock must be considered lost.

        That is when a renewal finds the lock gone, or when the server has confirmed no renewal for
        90 % of the `ttl` given to `Client.lock`, the time after which an unrenewed lock expires.
        """
        self._acquired()
        return self._lost

    async def acquire(self) -> Self:
        """Wait for the lock, and hold it until `release`.

        If the task is cancelled during this call, the lock does not stay held.

        Raise `NotALockError` if the key holds a value that is not a lock, and the errors of
        `Client.execute`. Raise `LockTimeoutError` after the `wait` given to `Client.lock`, or at
        once if the caller is already within an `async with` block of the same lock.
        """
        lease = self._new_lease(asyncio.current_task())
        is_first, queue = False, self._keeper.join(lease)
        warning = None
        try:
            acquisition = Acquisition(self._runtime, lease, queue, self._wait_seconds)
            if acquisition.may_be_nested:
                warning = asyncio.get_running_loop().call_later(
                    nesting.WARNING_SECONDS, nesting.warn_if_waiting, acquisition, self.name
                )
            with suppress(TimeoutError):
                async with timeouts.timeout(acquisition.queue_seconds):
                    is_first = await queue.front.acquire()
            await self._run_or_abandon(lease, acquisition.steps())
        except BaseException:
            self._end(lease)
            raise
        finally:
            if warning is not None:
                warning.cancel()
            if is_first:
                queue.front.release()
        self._lease, self._lost = lease, _LostEvent(lease)
        self._keeper.add(
            lease, self._lost.set, lambda deadline: self._run(renew(self._runtime, lease, deadline))
        )
        return self

    async def release(self) -> None:
        """Release the lock, from any task. The release goes on even if that task is cancelled.

        Raise `LockLostError` if it was lost, and `RuntimeError` if it is not held.
        """
        self._held()
        await self.__aexit__(None, None, None)

    async def set_value(self, value: Value) -> None:
        """Change the value that readers of the lock's key see as `Item.lock_value`.

        The value lasts until the release, and `token` does not change. A transaction that called
        `check(lock)` before this change, and is sent after it, gets `ConflictError`.

        Raise `LockLostError` if the lock was lost, and the errors of `Client.execute`.
        """
        await self._run(change_value(self._runtime, self._held_here(), value_bytes(value)))

    async def __aenter__(self) -> Self:
        block = nesting.Block()
        await self.acquire()
        self._acquired().encloses_caller = block.encloses_caller
        return self

    async def __aexit__(self, _type: object, exc: BaseException | None, _traceback: object) -> None:
        lease = self._acquired()
        was_released, lease.is_ended = lease.is_ended, True
        lease.encloses_caller = None
        if was_released or self._is_inherited:
            return
        self._keeper.remove(lease)
        try:
            await self._run_or_abandon(lease, release(self._runtime, lease))
        finally:
            self._end(lease)
            if lease.loss() is not None:
                self._lost.set()
        self._report_loss(exc)

    def _end(self, lease: Lease) -> None:
        self._is_in_use = False
        self._keeper.leave(lease)

    async def _run_or_abandon(self, lease: Lease, steps: Steps[None]) -> None:
        # In a task, so that a request outlives a cancellation of the caller. Without its answer,
        # the delete could overtake it on another connection.
        task = asyncio.create_task(self._run(steps))
        try:
            await asyncio.wait({task})
            task.result()
        except (Exception, asyncio.CancelledError):
            lease.is_ended = True
            if not lease.may_be_stored:
                task.cancel()
            if lease.may_be_stored or not task.done():
                await self._keeper.clean_up(self._abandon_after(task, lease))
            raise

    async def _abandon_after(self, task: asyncio.Task[None], lease: Lease) -> None:
        await asyncio.gather(task, return_exceptions=True)
        await self._run(abandon(self._runtime, lease))
