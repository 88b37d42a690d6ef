"""Renews the login of a connection when its token changes. Pure.

A server closes a connection when its token expires, unless another AUTH has come.

* The AUTH goes ahead of the next request, so no thread or timer is needed. An idle connection
  expires, and the next call replaces it.
* Requests wait for the reply. If the AUTH comes too late, they were not sent and can be repeated.
* If the old token expires during the AUTH, the server answers SRV-007 and closes.
* After a refusal the old login holds until it expires. The AUTH is repeated with backoff.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_protocol import Auth

if TYPE_CHECKING:
    from collections.abc import Callable


# The least time between two reads of the token. Not Final: tests lower it.
CHECK_SECONDS = 0.1
_RETRY_SECONDS_MIN: Final = 1.0
_RETRY_SECONDS_MAX: Final = 30.0


class Renewal:
    """Follows the token of one connection, which has logged in with `accepted`."""

    def __init__(
        self, accepted: Auth, read_token: Callable[[], str], now: Callable[[], float]
    ) -> None:
        self._latest = accepted
        self._read_token = read_token
        self._now = now
        self._check_at = -inf
        self._retry_at = inf
        self._retry_seconds = _RETRY_SECONDS_MIN

    def question(self) -> Auth | None:
        """Return the request that has to be answered before the next one is sent, if any."""
        if (now := self._now()) < self._check_at:
            return None
        self._check_at = now + CHECK_SECONDS
        auth = Auth(self._latest.username, self._read_token())
        return auth if auth != self._latest or now >= self._retry_at else None

    def on_login(self, auth: Auth, *, is_accepted: bool) -> None:
        """Record the outcome of a renewal."""
        if auth != self._latest:
            self._latest, self._retry_seconds = auth, _RETRY_SECONDS_MIN
        self._retry_at = inf if is_accepted else self._now() + self._retry_seconds
        self._retry_seconds = min(2 * self._retry_seconds, _RETRY_SECONDS_MAX)
