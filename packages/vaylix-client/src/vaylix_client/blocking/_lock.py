"""The lock of the blocking client."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, Final, Self

from vaylix_client._base.arguments import value_bytes
from vaylix_client._connection.steps import Steps
from vaylix_client._locks import lock_clock as clock
from vaylix_client._locks import nesting
from vaylix_client._locks.lock_base import LockBase
from vaylix_client._locks.lock_steps import Acquisition, abandon, change_value, release, renew
from vaylix_client.blocking._lock_keeper import LockKeeper, current_caller
from vaylix_client.blocking._semaphore import Waiter

if TYPE_CHECKING:
    from vaylix_client._base.arguments import Value
    from vaylix_client._locks.lease import Lease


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


class Lock(LockBase[Callable[[Steps[None]], None], LockKeeper]):
    """A lock that a thread renews: `with client.lock(name) as lock:`.

    Entering the block calls `acquire`. Leaving it releases the lock, and raises `LockLostError` if
    the lock was lost, for example by expiring. If the block raises an exception of its own, that
    exception gets the `LockLostError` as a note instead.

    Losing the lock never interrupts the block, so check the event `lost`. To protect writes to
    Vaylix, call `check(lock)` in their transaction, which then fails if the lock was lost. To
    protect writes to another system, send it the fencing `token`: each holder gets a higher number,
    so that system can refuse an earlier holder. A child process that is forked while the lock is
    held neither renews nor releases it.
    """

    _lost: _LostEvent

    @property
    def lost(self) -> threading.Event:
        """An event that is set once the lock must be considered lost.

        That is when a renewal finds the lock gone, or when the server has confirmed no renewal for
        90 % of the `ttl` given to `Client.lock`, the time after which an unrenewed lock expires.
        """
        self._acquired()
        return self._lost

    def acquire(self) -> Self:
        """Wait for the lock, and hold it until `release`.

        If this call is interrupted, as by Ctrl-C, the lock does not stay held.

        Raise `NotALockError` if the key holds a value that is not a lock, and the errors of
        `Client.execute`. Raise `LockTimeoutError` after the `wait` given to `Client.lock`, or at
        once if the caller is already within a `with` block of the same lock.
        """
        return self._acquire(None)

    def _acquire(self, encloses_caller: Callable[[], bool] | None) -> Self:
        lease = self._new_lease(current_caller())
        try:
            lease.encloses_caller = encloses_caller
            self._queue_and_acquire(lease)
            self._lease, self._lost = lease, _LostEvent(lease)
            self._keeper.add(
                lease,
                self._lost.set,
                lambda deadline: self._run(renew(self._runtime, lease, deadline)),
            )
        except BaseException:
            lease.is_ended, self._is_in_use = True, False
            try:
                self._run(abandon(self._runtime, lease))
            finally:
                self._keeper.leave(lease)
            raise
        return self

    def release(self) -> None:
        """Release the lock, from any thread.

        Raise `LockLostError` if it was lost, and `RuntimeError` if it is not held.
        """
        self._held()
        self.__exit__(None, None, None)

    def set_value(self, value: Value) -> None:
        """Change the value that readers of the lock's key see as `Item.lock_value`.

        The value lasts until the release, and `token` does not change. A transaction that called
        `check(lock)` before this change, and is sent after it, gets `ConflictError`.

        Raise `LockLostError` if the lock was lost, and the errors of `Client.execute`.
        """
        self._run(change_value(self._runtime, self._held_here(), value_bytes(value)))

    def __enter__(self) -> Self:
        return self._acquire(nesting.Block().encloses_caller)

    def __exit__(self, _type: object, exc: BaseException | None, _traceback: object) -> None:
        lease = self._acquired()
        was_released, lease.is_ended = lease.is_ended, True
        lease.encloses_caller = None
        if was_released or self._is_inherited:
            return
        try:
            self._keeper.remove(lease)
            self._run(release(self._runtime, lease))
        except BaseException:
            self._run(abandon(self._runtime, lease))
            raise
        finally:
            self._is_in_use = False
            self._keeper.leave(lease)
            if lease.loss() is not None:
                self._lost.set()
        self._report_loss(exc)

    def _queue_and_acquire(self, lease: Lease) -> None:
        queue, waiter = self._keeper.join(lease), Waiter()
        acquisition = Acquisition(self._runtime, lease, queue, self._wait_seconds)
        warning = None
        try:
            if acquisition.may_be_nested:
                warning = threading.Timer(
                    nesting.WARNING_SECONDS, nesting.warn_if_waiting, (acquisition, self.name)
                )
                warning.start()
            queue.front.acquire(waiter, acquisition.queue_seconds)
            self._run(acquisition.steps())
        finally:
            waiter.is_over = True
            queue.front.wake()
            if warning is not None:
                warning.cancel()
