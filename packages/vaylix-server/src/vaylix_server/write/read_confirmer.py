"""Confirms that this node is current, whatever its role, so that a read is linearizable.

All who ask in one turn of the loop share one read index request. It completes when this node has
applied all that was committed before the request. A standalone server is always current.

The answer is the time as of which to read. It is the leader's, not that of this node: no write that
is still to be applied has an earlier one, so a key that has expired by it cannot be renewed; and no
read that had finished on any node had a later one.
"""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from vaylix_protocol import ErrorCode, ErrorReply

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.write.write_path import WritePath

    # Starts a read index request, whose callback gets the time or None; False if it cannot.
    RequestIndex = Callable[[Callable[[int | None], None]], bool]

__all__ = ["REQUESTS_MAX", "Confirmation", "ReadConfirmer"]

# The time as of which to read, or the SRV-037 that answers the read.
Confirmation: TypeAlias = int | ErrorReply

# Requests that wait for the leader or for the log to be applied. Further callers share the next.
REQUESTS_MAX: Final = 64
_UNCONFIRMED: Final = ErrorReply(
    ErrorCode.NOT_LEADER.code,
    ErrorCode.NOT_LEADER.title,
    "this node cannot confirm that its data is current: it reaches no leader, lags behind or is "
    "paused; use another node, or try again",
)


class _Waiter(NamedTuple):
    number: int
    deadline: float
    done: Callable[[Confirmation], None]


class ReadConfirmer:
    """Used on the loop's thread only. Each connection has at most one call waiting.

    `request_index` is None on a standalone server.
    """

    def __init__(
        self, write_path: WritePath, request_index: RequestIndex | None, *, timeout_seconds: float
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._write_path = write_path
        self._request_index = request_index
        self._timeout_seconds = timeout_seconds
        self._waiters: deque[_Waiter] = deque()
        # The number of the newest waiter, and that of the newest one which a request covers.
        self._last = self._requested = 0
        self._request_count = 0
        self._is_scheduled = False
        # Not a TimerHandle: uvloop returns a plain handle for a time less than a millisecond away.
        self._timer: asyncio.Handle | None = None

    def confirm(self, done: Callable[[Confirmation], None]) -> None:
        """Call `done` once, later, and within the timeout.

        Read in the callback, or else as of `read_time_ms` of its argument.
        """
        self._last += 1
        deadline = self._loop.time() + self._timeout_seconds
        self._waiters.append(_Waiter(self._last, deadline, done))
        self._schedule()
        if self._timer is None and self._request_index is not None:
            self._timer = self._loop.call_at(deadline, self._time_out, deadline)

    def read_time_ms(self, confirmed_ms: int) -> int:
        """Return the time of reads after a confirmation: it advances only with the log."""
        return max(confirmed_ms, self._write_path.sweep_time_ms())

    def _schedule(self) -> None:
        if not self._is_scheduled and self._requested < self._last:
            self._is_scheduled = True
            self._loop.call_soon(self._request)

    def _request(self) -> None:
        self._is_scheduled = False
        if self._request_count >= REQUESTS_MAX:
            return
        last = self._requested = self._last
        if self._request_index is None:
            self._release(last, 0)
        elif self._write_path.read_gate.refusal is None and self._request_index(
            partial(self._on_answer, last)
        ):
            self._request_count += 1
        else:
            self._release(last, None)

    def _on_answer(self, last: int, time_ms: int | None) -> None:
        self._request_count -= 1
        # Not from within the driver, which would take an error of a caller for its own.
        self._loop.call_soon(self._release, last, time_ms)
        self._schedule()

    def _time_out(self, deadline: float) -> None:
        # A timer may run a little early.
        due, self._timer = max(deadline, self._loop.time()), None
        last = max((each.number for each in self._waiters if each.deadline <= due), default=0)
        later = next((each for each in self._waiters if each.number > last), None)
        if later is not None:
            self._timer = self._loop.call_at(later.deadline, self._time_out, later.deadline)
        self._release(last, None)

    def _release(self, last: int, time_ms: int | None) -> None:
        """Answer the waiters up to `last`, also those of earlier requests, which may be lost."""
        waiters, gate = self._waiters, self._write_path.read_gate
        try:
            while waiters and waiters[0].number <= last:
                done = waiters.popleft().done
                if time_ms is None or gate.refusal is not None:
                    done(gate.refusal or _UNCONFIRMED)
                else:
                    done(self.read_time_ms(time_ms))
        finally:
            if waiters and waiters[0].number <= last:
                self._loop.call_soon(self._release, last, time_ms)
