"""One holding of a lock: its requests, when it is renewed, and when it is lost. Pure.

1. The key holds a random owner id, a colon and the caller's value, and it expires. The revision of
   that write is the token. A renewal changes only the expiry, so the token stays.
2. Renewal and release are guarded by token and value: neither can touch the lock of a successor.
3. The server starts the time to live after the request was sent. So the lease counts from the
   sending, and ends a tenth early, which allows for clocks that run at different rates.
4. A lost lease stays lost, whatever reply comes later: the holder may have acted on it.

Times are seconds of the clock of locks.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_client._atomic import atomic_call
from vaylix_client._retry import backoff_seconds
from vaylix_client._route import concerns_one_node
from vaylix_client.errors import AuthenticationError, ClientError, LockLostError, NotLeaderError
from vaylix_protocol import (
    Del,
    ErrorCode,
    Expiration,
    ExpireMs,
    RevisionGuard,
    Set,
    TimeUnit,
    ValueGuard,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_client._call import Call
    from vaylix_client._session import Outcome
    from vaylix_protocol import AtomicResult

__all__ = ["Lease", "reply_seconds"]

_VALID_SHARE: Final = 0.9
_RENEWALS_PER_TTL: Final = 3
_RETRY_SHARE_MAX: Final = 0.05
_REPLY_SECONDS_MIN: Final = 0.25
_REPLY_SECONDS_MAX: Final = 10.0


class Lease:
    """See the rules above. One thread may renew it while others ask whether it is lost."""

    def __init__(self, key: bytes, owner: str, value: bytes, ttl_ms: int) -> None:
        self.key = key
        self.value = owner.encode() + b":" + value
        self.ttl_seconds = ttl_ms / 1000
        self.token = 0
        self.valid_until = -inf
        self.renew_at = inf
        # Whether the key may hold our value, so that there is something to release.
        self.may_be_stored = False
        # Set when the block is left. A single assignment, which no exception can interrupt.
        self.is_ended = False
        self._ttl_ms = ttl_ms
        self._loss: str | None = None
        self._failure: ClientError | None = None
        self._failures = 0

    @property
    def name(self) -> str:
        """The key, as messages show it."""
        return self.key.decode(errors="backslashreplace")

    def acquisition(self) -> Call[AtomicResult]:
        """Return the call that takes the lock if it is free."""
        expiration = Expiration(TimeUnit.MILLISECONDS, self._ttl_ms)
        write = Set(self.key, self.value, expiration=expiration)
        return atomic_call([RevisionGuard(self.key, 0)], [write])

    def renewal(self) -> Call[AtomicResult]:
        """Return the call that starts the time to live again."""
        return atomic_call(self._guards(by_token=True), [ExpireMs(self.key, self._ttl_ms)])

    def release(self, *, by_token: bool) -> Call[AtomicResult]:
        """Return the call that deletes the lock; unless `by_token`, under any revision."""
        return atomic_call(self._guards(by_token=by_token), [Del((self.key,))])

    def confirm(self, sent_at: float) -> None:
        """Record that a request which was sent then has started the time to live."""
        self.valid_until = sent_at + _VALID_SHARE * self.ttl_seconds
        self.renew_at = sent_at + self.ttl_seconds / _RENEWALS_PER_TTL
        self._failure, self._failures = None, 0

    def is_due(self, now: float) -> bool:
        """Whether a renewal is to be sent."""
        return now >= self.renew_at and not self.is_ended and not self.is_lost(now)

    def on_renewal(self, outcome: Outcome, sent_at: float, now: float) -> ClientError | None:
        """Handle the outcome of a renewal. Return its error if that calls for a new connection."""
        # The guard of a renewal that the release has overtaken fails, which is no loss.
        is_wanted = not (self.is_ended or self.is_lost(now))
        try:
            result = self.renewal().result(outcome)
        except ClientError as error:
            self._on_failure(error, now)
            return error if isinstance(error, NotLeaderError) or concerns_one_node(error) else None
        if is_wanted and result.succeeded:
            self.confirm(sent_at)
        elif is_wanted:
            self.on_failed_guard(result)
        return None

    def on_failed_guard(self, result: AtomicResult) -> None:
        """Record that the server does not have this lease."""
        value = result.items[0].value
        # A restore keeps the value and changes the revision.
        self.may_be_stored = value == self.value
        self.lose("its key has expired or was deleted" if value is None else "its key was replaced")

    def lose(self, why: str) -> None:
        """Give the lease up; the first reason is the one that is reported."""
        self._loss = self._loss or why

    def is_lost(self, now: float) -> bool:
        """Whether the holder must assume that another one has the lock."""
        if self._loss is None and now >= self.valid_until:
            self.lose(f"no renewal was confirmed within {_VALID_SHARE * self.ttl_seconds:g} s")
        return self._loss is not None

    def loss(self) -> LockLostError | None:
        """Return the error for a lease that has been found lost."""
        if self._loss is None:
            return None
        code = ErrorCode.LOCK_LOST
        error = LockLostError.of(code, code.message(name=self.name, why=self._loss))
        if self._failure is not None:
            error.hint = f"the last renewal failed with {self._failure}"
            error.__cause__ = self._failure
        return error

    def _guards(self, *, by_token: bool) -> list[RevisionGuard | ValueGuard]:
        owner = ValueGuard(self.key, self.value)
        return [RevisionGuard(self.key, self.token), owner] if by_token else [owner]

    def _on_failure(self, error: ClientError, now: float) -> None:
        self._failure, self._failures = error, self._failures + 1
        pause = min(backoff_seconds(self._failures), _RETRY_SHARE_MAX * self.ttl_seconds)
        # Repeating a refused login would lock the user out.
        self.renew_at = inf if isinstance(error, AuthenticationError) else now + pause


def reply_seconds(leases: Iterable[Lease], now: float) -> float:
    """Return how long to wait for a node, so that each of these leases has time for another one.

    It covers those that are not due, too: they share the connection, and wait behind the others.
    """
    left = min((lease.valid_until - now for lease in leases if not lease.is_lost(now)), default=inf)
    return min(max(left / 2, _REPLY_SECONDS_MIN), _REPLY_SECONDS_MAX)
