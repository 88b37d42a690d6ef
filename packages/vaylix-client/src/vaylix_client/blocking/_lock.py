"""The lock of the blocking client."""

from __future__ import annotations

import threading
import time
from math import inf
from typing import TYPE_CHECKING, Final, Self

from vaylix_client import _lock_clock as clock
from vaylix_client._lock_base import LockBase
from vaylix_client._lock_steps import abandon, acquire, release

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType

    from vaylix_client._arguments import Key, Lifetime, Value
    from vaylix_client._lease import Lease
    from vaylix_client._steps import Runtime, Steps
    from vaylix_client.blocking._lock_keeper import LockKeeper

__all__ = ["Lock"]

# Timeouts do not count a suspend, so the clock is read at least this often.
_POLL_SECONDS: Final = 0.5


class _LostEvent(threading.Event):
    """Reads the clock itself, so it is on time also while the thread of renewals hangs."""

    def __init__(self, lease: Lease) -> None:
        super().__init__()
        self._lease = lease

    def is_set(self) -> bool:
        if not super().is_set() and not self._lease.is_ended and self._lease.is_lost(clock.now()):
            self.set()
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        deadline = inf if timeout is None else time.monotonic() + timeout
        while not self.is_set() and (seconds := deadline - time.monotonic()) > 0:
            valid_seconds = inf if self._lease.is_ended else self._lease.valid_until - clock.now()
            super().wait(min(seconds, valid_seconds, _POLL_SECONDS))
        return self.is_set()


class Lock(LockBase):
    """A lock that a thread renews: `with client.lock(name) as lock:`.

    Entering raises `LockTimeoutError`, `NotALockError`, and the errors of any call. Leaving
    releases the lock, and raises `LockLostError` if it was lost, unless another exception is under
    way. The block is never interrupted: watch `lost`, and guard writes with `token` or
    `tx.check(lock)`. A process that is forked within the block neither renews nor releases it.
    """

    def __init__(
        self,
        run: Callable[[Steps[None]], None],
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
    def lost(self) -> threading.Event:
        """Set when a renewal finds the lock gone, or none was confirmed for 0.9 of `ttl`."""
        self._acquired()
        return self._lost

    def __enter__(self) -> Self:
        lease = self._new_lease()
        try:
            self._run(acquire(self._runtime, lease, self._wait_seconds))
            self._lease, self._lost = lease, _LostEvent(lease)
            self._keeper.add(lease, self._lost.set)
        except BaseException:
            lease.is_ended, self._is_in_use = True, False
            self._run(abandon(self._runtime, lease))
            raise
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        lease = self._acquired()
        lease.is_ended = True
        if self._is_inherited:
            return
        try:
            self._keeper.remove(lease)
            self._run(release(self._runtime, lease))
        except BaseException:
            self._run(abandon(self._runtime, lease))
            raise
        finally:
            self._is_in_use = False
            if lease.loss() is not None:
                self._lost.set()
        self._report_loss(exc)
