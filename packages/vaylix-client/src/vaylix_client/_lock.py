"""The lock of the asyncio client."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Self

from vaylix_client import _lock_clock as clock
from vaylix_client._lock_base import LockBase
from vaylix_client._lock_steps import abandon, acquire, release

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from types import TracebackType

    from vaylix_client._arguments import Key, Lifetime, Value
    from vaylix_client._lease import Lease
    from vaylix_client._lock_keeper import LockKeeper
    from vaylix_client._steps import Runtime, Steps

__all__ = ["Lock"]


class _LostEvent(asyncio.Event):
    """Reads the clock itself, so it is right also after the event loop was blocked."""

    def __init__(self, lease: Lease) -> None:
        super().__init__()
        self._lease = lease

    def is_set(self) -> bool:
        if not self._lease.is_ended and self._lease.is_lost(clock.now()):
            self.set()
        return super().is_set()


class Lock(LockBase):
    """A lock that renews itself: `async with client.lock(name) as lock:`.

    Entering raises `LockTimeoutError`, `NotALockError`, and the errors of any call. Leaving
    releases the lock, and raises `LockLostError` if it was lost, unless another exception is under
    way. The block is never interrupted: watch `lost`, and guard writes with `token` or
    `tx.check(lock)`. A blocked event loop renews nothing.
    """

    def __init__(
        self,
        run: Callable[[Steps[None]], Coroutine[None, None, None]],
        runtime: Runtime,
        keeper: LockKeeper,
        *,
        name: Key,
        ttl: Lifetime,
        wait: Lifetime | None,
        value: Value,
    ) -> None:
        super().__init__(name, ttl, wait, value)
        self._run = run
        self._runtime = runtime
        self._keeper = keeper
        self._lost: _LostEvent

    @property
    def lost(self) -> asyncio.Event:
        """Set when a renewal finds the lock gone, or none was confirmed for 0.9 of `ttl`."""
        self._acquired()
        return self._lost

    async def __aenter__(self) -> Self:
        lease = self._new_lease()
        try:
            steps = acquire(self._runtime, lease, self._wait_seconds)
            await self._run_or_abandon(lease, steps)
        except BaseException:
            self._is_in_use = False
            raise
        self._lease, self._lost = lease, _LostEvent(lease)
        self._keeper.add(lease, self._lost.set)
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        lease = self._acquired()
        lease.is_ended = True
        if self._is_inherited:
            return
        self._keeper.remove(lease)
        try:
            await self._run_or_abandon(lease, release(self._runtime, lease))
        finally:
            self._is_in_use = False
            if lease.loss() is not None:
                self._lost.set()
        self._report_loss(exc)

    async def _run_or_abandon(self, lease: Lease, steps: Steps[None]) -> None:
        try:
            await self._run(steps)
        except (Exception, asyncio.CancelledError):
            if lease.may_be_stored:
                await self._keeper.clean_up(self._run(abandon(self._runtime, lease)))
            raise
