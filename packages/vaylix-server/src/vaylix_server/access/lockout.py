"""Locks users out after failed logins, for a time.

A failure counts twice: for the user name and the address together, and for the user name alone,
with three times the limit. The port is no part of the address, since each connection has another.

A failure may name its guess, by a digest of the password. The same guess again counts no more: it
tells an attacker nothing new, and comes from clients that reconnect with an outdated password.
With `counts_repeats` it counts all the same.

Failures count until the user has another password: they say nothing about that one. So the clients
of a new password cannot stay locked out because they came before it, or to an outdated node.

The table is bounded. When it is full, the record that was changed longest ago is dropped. An
attacker who fills it with names has to pay for a password verification with each.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

NAME_SCOPE_FACTOR = 3
# The latest ones that a record keeps.
GUESSES_MAX = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class LockoutPolicy:
    """The limits; times in seconds."""

    window_seconds: int = 300
    failures_max: int = 5
    lockout_seconds: int = 900
    records_max: int = 65_536


@dataclass(slots=True)
class _Record:
    first_failure_ms: int
    failures: int = 0
    # Locked up to and including this time; 0 means not locked.
    locked_until_ms: int = 0
    guesses: tuple[bytes, ...] = ()
    # Returns whether the failures were checked against a password that has been replaced.
    is_void: Callable[[], bool] = lambda: False


class LockoutTable:
    """Counts failed logins; times are Unix milliseconds and are passed in. Not thread safe."""

    def __init__(self, policy: LockoutPolicy) -> None:
        self.policy = policy
        self._records: OrderedDict[tuple[str, str], _Record] = OrderedDict()

    def is_locked(self, username: str, address: str, now_ms: int) -> bool:
        """Return whether an attempt must be refused without verifying its password."""
        keys = _scopes(username, address)
        return any(self._is_active(self._records.get(key), now_ms) for key in keys)

    def record_failure(
        self,
        username: str,
        address: str,
        now_ms: int,
        guess: bytes | None = None,
        *,
        counts_repeats: bool = False,
        is_void: Callable[[], bool] = lambda: False,
    ) -> str | None:
        """Count a failed attempt; return the address it has locked the user out from, if any.

        The failures of this name and address, and their locks, end when `is_void` holds.
        """
        limit = self.policy.failures_max
        by_address, by_name = _scopes(username, address)
        locked = self._count(by_address, limit, now_ms, guess, counts_repeats=counts_repeats)
        locked_name = self._count(
            by_name, max(1, NAME_SCOPE_FACTOR * limit), now_ms, guess, counts_repeats=counts_repeats
        )
        for key in (by_address, by_name):
            if (record := self._records.get(key)) is not None:
                record.is_void = is_void
        if locked_name:
            return "any address"
        return address if locked else None

    def record_success(self, username: str, address: str) -> None:
        """Forget the failures of this name from this address, and those of the name."""
        for key in _scopes(username, address):
            self._records.pop(key, None)

    def locks(self, now_ms: int) -> list[tuple[str, str, int]]:
        """Return user name, address and seconds left of each lock; no address means any."""
        return [
            (username, address, -(-(record.locked_until_ms - now_ms) // 1000))
            for (username, address), record in self._records.items()
            if self._is_active(record, now_ms)
        ]

    def unlock(self, username: str, now_ms: int) -> int:
        """Forget all failures of a user; return how many locks that ended."""
        own = [key for key in self._records if key[0] == username]
        return sum(self._is_active(self._records.pop(key), now_ms) for key in own)

    def _count(
        self,
        key: tuple[str, str],
        limit: int,
        now_ms: int,
        guess: bytes | None,
        *,
        counts_repeats: bool,
    ) -> bool:
        record = self._records.pop(key, None)
        window_ms = self.policy.window_seconds * 1000
        if record is None or now_ms - record.first_failure_ms > window_ms or record.is_void():
            record = _Record(first_failure_ms=now_ms)
        self._records[key] = record
        while len(self._records) > self.policy.records_max:
            self._records.popitem(last=False)
        if guess in record.guesses:
            if not counts_repeats:
                return False
        elif guess is not None:
            record.guesses = (guess, *record.guesses)[:GUESSES_MAX]
        record.failures += 1
        if record.failures < limit:
            return False
        record.locked_until_ms = now_ms + self.policy.lockout_seconds * 1000
        return True

    @staticmethod
    def _is_active(record: _Record | None, now_ms: int) -> bool:
        return record is not None and 0 < now_ms <= record.locked_until_ms and not record.is_void()


def _scopes(username: str, address: str) -> tuple[tuple[str, str], tuple[str, str]]:
    # No address is empty, so the empty one can stand for all.
    return (username, address or "unknown"), (username, "")
