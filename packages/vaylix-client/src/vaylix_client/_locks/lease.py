"""One holding of a lock: its requests, when it is renewed, and when it is lost. Pure.

1. The key holds a random owner id, a colon and the caller's value, and it expires. The revision of
   that write is the token. A renewal changes only the expiry, and a new value only the revision.
2. All later writes are guarded by revision and value: none can touch the lock of a successor.
3. The server starts the time to live after the request was sent. So the lease counts from the
   sending, and ends a tenth early, which allows for clocks that run at different rates.
4. A lost lease stays lost, whatever reply comes later: the holder may have acted on it.
5. A guard can also fail because of the holder's own change of the value, which is no loss.
6. A margin lets the key outlive the lease, so that a holder has time to stop after the loss. It
   changes neither when the lease is renewed nor when it is lost.

Times are seconds of the clock of locks.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_client._commands.atomic import atomic_call
from vaylix_client._connection.retry import backoff_seconds
from vaylix_client._connection.route import concerns_one_node
from vaylix_client.errors import ClientError, LockLostError, NotLeaderError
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
from vaylix_protocol.consul_keys import LOCK, META

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from vaylix_client._call import Call, Outcome
    from vaylix_protocol import AtomicResult


CLOSED: Final = "its client was closed"
# How long a release is tried.
RELEASE_SECONDS: Final = 5.0

_VALID_SHARE: Final = 0.9
_RENEWALS_PER_TTL: Final = 3
_RETRY_SHARE_MAX: Final = 0.05
_REPLY_SECONDS_MIN: Final = 0.25
_REPLY_SECONDS_MAX: Final = 10.0


class _Stored(NamedTuple):
    """The content of the key. One object, so that threads never see half of a change."""

    revision: int
    value: bytes


class Lease:
    """See the rules above. One thread may renew it while others ask whether it is lost.

    `caller` stands for the task or thread that acquires it.
    """

    def __init__(
        self, key: bytes, owner: str, value: bytes, ttl_ms: int, caller: object, margin_ms: int = 0
    ) -> None:
        self.key = key
        self.caller = caller
        # Set while a block holds it: whether the present call comes from within that block.
        self.encloses_caller: Callable[[], bool] | None = None
        self._prefix = owner.encode() + b":"
        self.stored = _Stored(0, self._prefix + value)
        self.ttl_seconds = ttl_ms / 1000
        self.token = 0
        self.valid_until = -inf
        self.renew_at = inf
        self.released_at: float | None = None
        # Whether the key may hold our value, so that there is something to release.
        self.may_be_stored = False
        # Set when the block is left. A single assignment, which no exception can interrupt.
        self.is_ended = False
        self._ttl_ms = ttl_ms + margin_ms
        # The revision under which the latest change of the value was sent.
        self._changed_from = 0
        self._loss: str | None = None
        # Whether it was lost for want of a renewal. Only then does the margin protect the holder.
        self.has_timed_out = False
        self._failure: ClientError | None = None
        self._failures = 0

    @property
    def name(self) -> str:
        """The key, as messages show it."""
        return self.key.decode(errors="backslashreplace")

    def acquisition(self, leftover_revision: int = 0) -> Call[AtomicResult]:
        """Return the call that takes the lock if it is free.

        A `leftover_revision` is that of a key which a lock of the HTTP port has left behind.
        """
        guards, write = self._free_guards(leftover_revision), self._write(self.stored.value)
        if not leftover_revision:
            return atomic_call(guards, [write])
        return atomic_call(guards, [write, Del((self.key + META,))])

    def availability(self, leftover_revision: int) -> Call[AtomicResult]:
        """Return a call with the guards of `acquisition` that writes nothing."""
        return atomic_call(self._free_guards(leftover_revision), [])

    def _free_guards(self, leftover_revision: int) -> list[RevisionGuard]:
        guard = RevisionGuard(self.key, leftover_revision)
        return [guard, RevisionGuard(self.key + LOCK, 0)] if leftover_revision else [guard]

    def renewal(self) -> Call[AtomicResult]:
        """Return the call that starts the time to live again."""
        return atomic_call(self._guards(self.stored), [ExpireMs(self.key, self._ttl_ms)])

    def change(self, value: bytes) -> Call[AtomicResult]:
        """Return the call that stores a new value, and expect its effect from now on.

        It also renews, since frequent changes could make the guard of every renewal fail.
        """
        stored = self.stored
        self._changed_from = stored.revision
        return atomic_call(self._guards(stored), [self._write(self._prefix + value)])

    def release(self) -> Call[AtomicResult]:
        """Return the call that deletes the lock if it is unchanged."""
        return atomic_call(self._guards(self.stored), [Del((self.key,))])

    def deletion(self, content: bytes) -> Call[AtomicResult]:
        """Return the call that deletes the key if it has this content, under any revision."""
        return atomic_call([ValueGuard(self.key, content)], [Del((self.key,))])

    def owns(self, content: bytes | None) -> bool:
        """Whether this content of the key has the owner id of this lease."""
        return content is not None and content.startswith(self._prefix)

    def on_acquired(self, token: int) -> None:
        """Record the revision of the write that took the lock; 0 if that is gone."""
        self.token, self.stored = token, _Stored(token, self.stored.value)

    def on_changed(self, revision: int, value: bytes) -> None:
        """Record a change of the caller's value, unless a later one is known."""
        if revision > self.stored.revision:
            self.stored = _Stored(revision, self._prefix + value)

    def confirm(self, sent_at: float) -> None:
        """Record that a request which was sent then has started the time to live."""
        self.valid_until = sent_at + _VALID_SHARE * self.ttl_seconds
        self.renew_at = sent_at + self.ttl_seconds / _RENEWALS_PER_TTL
        self._failure, self._failures = None, 0

    def is_due(self, now: float) -> bool:
        """Whether a renewal is to be sent."""
        return now >= self.renew_at and not self.is_ended and not self.is_lost(now)

    def on_renewal(
        self, outcome: Outcome, sent_at: float, now: float, fraction: float
    ) -> ClientError | None:
        """Handle the outcome of a renewal. Return its error if that calls for a new connection.

        `fraction` is random, from 0 to 1: the jitter of the pause after a failure.
        """
        # The guard of a renewal that the release has overtaken fails, which is no loss.
        is_wanted = not (self.is_ended or self.is_lost(now))
        try:
            result = self.renewal().result(outcome)
        except ClientError as error:
            self._failure = error
            self._back_off(now, fraction)
            return error if isinstance(error, NotLeaderError) or concerns_one_node(error) else None
        if is_wanted and result.succeeded:
            self.confirm(sent_at)
        elif is_wanted:
            self.on_failed_guard(result)
            self._back_off(now, fraction)
        return None

    def on_failed_guard(self, result: AtomicResult) -> None:
        """Record what the server has instead: the holder's own change, or else a loss."""
        item, known = result.items[0], self.stored.revision
        self.may_be_stored = self.owns(item.value)
        if item.value is None:
            self.lose("its key was replaced" if item.kind else "its key has expired or was deleted")
        # The owner id is not enough: a restore keeps it, and changes the revision.
        elif self.may_be_stored and (item.revision <= known or self._changed_from >= known):
            self.on_changed(item.revision, item.value.removeprefix(self._prefix))
        else:
            self.lose("its key was replaced")

    def lose(self, why: str) -> None:
        """Give the lease up; the first reason is the one that is reported."""
        self._loss = self._loss or why

    def is_lost(self, now: float) -> bool:
        """Whether the holder must assume that another one has the lock."""
        if self._loss is None and now >= self.valid_until:
            self.has_timed_out = True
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

    def _write(self, content: bytes) -> Set:
        return Set(self.key, content, expiration=Expiration(TimeUnit.MILLISECONDS, self._ttl_ms))

    def _guards(self, stored: _Stored) -> list[RevisionGuard | ValueGuard]:
        return [RevisionGuard(self.key, stored.revision), ValueGuard(self.key, stored.value)]

    def _back_off(self, now: float, fraction: float) -> None:
        self._failures += 1
        pause = backoff_seconds(self._failures, fraction)
        self.renew_at = now + min(pause, _RETRY_SHARE_MAX * self.ttl_seconds)


def reply_seconds(leases: Iterable[Lease], now: float) -> float:
    """Return how long to wait for a node, so that each of these leases has time for another one.

    It covers those that are not due, too: they share the connection, and wait behind the others.
    """
    left = min((lease.valid_until - now for lease in leases if not lease.is_lost(now)), default=inf)
    return min(max(left / 2, _REPLY_SECONDS_MIN), _REPLY_SECONDS_MAX)


def dial_seconds(leases: Iterable[Lease], now: float) -> float:
    """Return how long to dial: time for two silent nodes, with a quarter left for the fallback."""
    return 1.5 * reply_seconds(leases, now)
