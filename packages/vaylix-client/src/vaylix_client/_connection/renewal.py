"""Renews the login of a connection when its token or its certificate changes. Pure.

A server closes a connection when its token expires, unless another AUTH has come.

* The AUTH goes ahead of the next request, so no thread or timer is needed. An idle connection
  expires, and the next call replaces it.
* Requests wait for the reply. If the AUTH comes too late, they were not sent and can be repeated.
* If the old token expires during the AUTH, the server answers SRV-007 and closes.
* After a refusal the old login holds until it expires. The AUTH is repeated with backoff.

A certificate needs a new connection, the successor. No date is compared, so the clock may be wrong.

* The successor is dialed in the background, with the same backoff. Calls use the old connection.
* Calls wait briefly for the first dial of a new file. A client that seldom calls may notice the
  file just before its old certificate expires.
* The client moves between two calls, if both connections have the same user.
* No AUTH is sent: the default password could change the user, or stop background logins.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable


T = TypeVar("T")

# The least time between two reads of the proof. Not Final: tests lower it.
CHECK_SECONDS = 0.1
# How long calls wait for the first dial with a new certificate. Not Final: tests change it.
FIRST_DIAL_SECONDS = 0.25
# The longest move to an open successor, which includes the wait for earlier calls.
MOVE_SECONDS: Final = 2.0
_RETRY_SECONDS_MIN: Final = 1.0
_RETRY_SECONDS_MAX: Final = 30.0


class Renewal(Generic[T]):
    """Follows the proof of one connection, which has logged in with `accepted`."""

    def __init__(self, accepted: T, read: Callable[[], T], now: Callable[[], float]) -> None:
        self._latest = accepted
        self._read = read
        self._now = now
        self._check_at = -inf
        self._retry_at = inf
        self._retry_seconds = _RETRY_SECONDS_MIN

    def question(self) -> T | None:
        """Return the proof that has to be tried before the next request is sent, if any."""
        if (now := self._now()) < self._check_at:
            return None
        self._check_at = now + CHECK_SECONDS
        proof = self._read()
        return proof if proof != self._latest or now >= self._retry_at else None

    def begin_dial(self, proof: T) -> float:
        """Schedule the next dial, in case this one fails; return how long calls wait for it."""
        seconds = FIRST_DIAL_SECONDS if proof != self._latest else 0.0
        self.on_login(proof, is_accepted=False)
        return seconds

    def on_login(self, proof: T, *, is_accepted: bool) -> None:
        """Record the outcome of a renewal."""
        if proof != self._latest:
            self._latest, self._retry_seconds = proof, _RETRY_SECONDS_MIN
        self._retry_at = inf if is_accepted else self._now() + self._retry_seconds
        self._retry_seconds = min(2 * self._retry_seconds, _RETRY_SECONDS_MAX)
