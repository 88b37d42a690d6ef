"""How a lock is acquired and released, written once for both clients. Pure.

1. An acquire whose outcome is unknown is sent again. If the first one was applied, the guard of the
   second fails and shows our owner id. How old that write is cannot be known, so it is renewed.
2. A duplicate that arrives after its sender has moved on takes a free lock that nobody renews. It
   expires after one time to live.
3. Until the server has answered or may have acted, errors are those of any call. From then on an
   acquire outlasts a failover or a restart.
4. A release that fails is no error: the lock expires.

A lease counts in `boot_time` of the runtime, a deadline in its `now`.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_client._item import Item
from vaylix_client._retry import backoff_seconds
from vaylix_client._steps import Pause, Poll, is_transient, send
from vaylix_client.errors import (
    ClientError,
    LockTimeoutError,
    NotALockError,
    OutcomeUnknownError,
    PermissionDeniedError,
)
from vaylix_protocol import WAIT_MS_MAX, ErrorCode, Selector

if TYPE_CHECKING:
    from vaylix_client._lease import Lease
    from vaylix_client._steps import Runtime, Steps
    from vaylix_protocol import AtomicResult

__all__ = ["ABANDON_SECONDS", "abandon", "acquire", "release"]

# How long a release is tried, and how long if the caller is on its way out with an error.
_RELEASE_SECONDS: Final = 5.0
ABANDON_SECONDS: Final = 2.0
_TOO_SLOW: Final = "the server takes longer to answer than the lock lives; raise its ttl"


def acquire(runtime: Runtime, lease: Lease, wait_seconds: float) -> Steps[None]:
    """End when the lease is held. Raise `LockTimeoutError`, `NotALockError`, or a call's error."""
    return _Acquisition(runtime, lease, wait_seconds).run()


def release(runtime: Runtime, lease: Lease) -> Steps[None]:
    """Delete the lock if it is ours, and record in the lease if it had been lost before."""
    if lease.is_lost(runtime.boot_time()):
        yield from abandon(runtime, lease)
        return
    deadline = runtime.now() + _RELEASE_SECONDS
    try:
        result = yield from send(lease.release(by_token=True), deadline)
    except ClientError as error:
        # It may have been applied, so a guard that fails from here on shows no loss.
        if is_transient(error):
            yield from _delete(runtime, lease, deadline)
        return
    if result.succeeded or runtime.boot_time() >= lease.valid_until:
        lease.may_be_stored = False
    else:
        lease.on_failed_guard(result)
        yield from abandon(runtime, lease)


def abandon(runtime: Runtime, lease: Lease) -> Steps[None]:
    """Delete what an acquire may have stored, or what is left of a lost lock."""
    return _delete(runtime, lease, runtime.now() + ABANDON_SECONDS)


def _delete(runtime: Runtime, lease: Lease, deadline: float) -> Steps[None]:
    attempts = 0
    while lease.may_be_stored:
        try:
            yield from send(lease.release(by_token=False), deadline)
        except ClientError as error:
            attempts += 1
            pause = backoff_seconds(attempts)
            if not is_transient(error) or runtime.is_closed() or runtime.now() + pause >= deadline:
                return
            yield Pause(pause)
        else:
            lease.may_be_stored = False


class _Acquisition:
    def __init__(self, runtime: Runtime, lease: Lease, wait_seconds: float) -> None:
        self._runtime = runtime
        self._lease = lease
        self._wait_seconds = wait_seconds
        self._deadline = runtime.now() + wait_seconds
        self._is_answered = False
        self._unknown_since: float | None = None
        self._failures = 0

    def run(self) -> Steps[None]:
        lease = self._lease
        while True:
            is_renewal = lease.token != 0
            result, sent_at = yield from self._request()
            if not result.succeeded:
                yield from self._on_failed_guard(Item.of(result.items[0], result.now_ms))
                continue
            lease.token = lease.token or result.revision
            lease.confirm(sent_at)
            # The caller gets a lock with time left: after a slow reply it is renewed first.
            if self._runtime.boot_time() < (lease.valid_until if is_renewal else lease.renew_at):
                return
            if is_renewal:
                self._check_deadline(_TOO_SLOW)

    def _request(self) -> Steps[tuple[AtomicResult, float]]:
        """Acquire, or renew what is ours, until there is a result; also return when it was sent."""
        lease = self._lease
        while True:
            lease.may_be_stored, sent_at = True, self._runtime.boot_time()
            try:
                result = yield from send(lease.renewal() if lease.token else lease.acquisition())
            except ClientError as error:
                if isinstance(error, OutcomeUnknownError) and self._unknown_since is None:
                    self._unknown_since = self._runtime.now()
                lease.may_be_stored = lease.token != 0 or self._unknown_since is not None
                yield self._pause_after(error)
            else:
                self._is_answered = True
                return result, sent_at

    def _on_failed_guard(self, item: Item) -> Steps[None]:
        lease = self._lease
        if item.value == lease.value:
            lease.token = item.revision
            return
        lease.token, lease.may_be_stored, self._unknown_since = 0, False, None
        if item.value is None:
            # What we had stored has expired before its renewal.
            self._check_deadline(_TOO_SLOW)
            return
        if item.lock_value is None:
            code = ErrorCode.NOT_A_LOCK
            raise NotALockError.of(code, code.message(name=lease.name))
        self._check_deadline("another owner holds it")
        seconds = min(max(self._deadline - self._runtime.now(), 0.001), WAIT_MS_MAX / 1000)
        try:
            yield Poll(Selector(lease.key, item.tag), seconds)
        except ClientError as error:
            if self._runtime.now() < self._deadline:
                yield self._pause_after(error)
        else:
            self._failures = 0

    def _check_deadline(self, why: str) -> None:
        if self._runtime.now() >= self._deadline:
            code, seconds = ErrorCode.LOCK_TIMEOUT, f"{self._wait_seconds:g}"
            message = code.message(name=self._lease.name, seconds=seconds, why=why)
            raise LockTimeoutError.of(code, message, retryable=True)

    def _pause_after(self, error: ClientError) -> Pause:
        """Return the pause before the next attempt; raise `error` if there is none."""
        if isinstance(error, PermissionDeniedError):
            error.hint = f"a lock needs the rights to read and write its key '{self._lease.name}'"
        deadline = self._deadline if self._is_answered else -inf
        if self._unknown_since is not None:
            # Also beyond the caller's wait: the lock may be ours, until it expires.
            deadline = max(self._deadline, self._unknown_since + self._lease.ttl_seconds)
        seconds_left = deadline - self._runtime.now()
        if not is_transient(error) or self._runtime.is_closed() or seconds_left <= 0:
            raise error
        self._failures += 1
        return Pause(min(backoff_seconds(self._failures), seconds_left))
