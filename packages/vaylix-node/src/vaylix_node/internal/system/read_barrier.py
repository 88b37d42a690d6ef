"""Waits until this node is current, whatever its role, so that a read is linearizable.

All callers of one turn of the loop share one read index request. It completes when this node has
applied all that was committed before the request. So it also answers the callers of earlier
requests, which may be lost. A standalone server is always current.

The answer is the time as of which to read. It is the leader's, not that of this node: no write that
is still to be applied has an earlier one, so a key that has expired by it cannot be renewed; and no
read that had finished on any node had a later one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Final, Generic, Protocol, TypeAlias, TypeVar

# What a refused caller gets in the place of the time.
_Refusal = TypeVar("_Refusal")
_Refusal_co = TypeVar("_Refusal_co", covariant=True)
# Starts a read index request, whose callback gets the time or None; False if it cannot.
ReadIndex: TypeAlias = Callable[[Callable[[int | None], None]], bool]

# Requests that wait for the leader or for the log to be applied. Further callers share the next.
# Not Final: tests lower it.
REQUESTS_MAX = 64
# A request or its reply may be lost, and the core waits an election timeout for it.
_RETRY_TICKS: Final = 2
# A timer of uvloop may run this much too early.
_TIMER_SECONDS: Final = 0.001


class Gate(Protocol[_Refusal_co]):
    """Says whether the data of this node may be read at all."""

    @property
    def refusal(self) -> _Refusal_co | None:
        """The answer to all reads, None while they are served."""


class _Waiter(Generic[_Refusal]):
    __slots__ = ("deadline", "done", "inline", "request", "retry")

    def __init__(
        self,
        done: Callable[[int | _Refusal], None],
        request: int,
        deadline: float,
        *,
        retry: bool,
        inline: bool,
    ) -> None:
        self.done = done
        # The number of the first request that can answer it.
        self.request = request
        self.deadline = deadline
        self.retry = retry
        self.inline = inline


class ReadBarrier(Generic[_Refusal]):
    """Batches, times out and repeats read index requests. Used on the loop's thread only.

    `read_index` is None on a standalone server. `unconfirmed` is the answer after a failure.
    The owner bounds the callers, as by the flow control of connections.
    """

    def __init__(
        self, gate: Gate[_Refusal], read_index: ReadIndex | None, unconfirmed: _Refusal
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._gate = gate
        self._unconfirmed = unconfirmed
        self._read_index = read_index
        self._waiters: list[_Waiter[_Refusal]] = []
        self._last_request = 0
        self._request_count = 0
        self._ticks_since_request = 0
        self._is_due = self._is_scheduled = False
        # Not a TimerHandle: uvloop returns a plain handle for a time less than a millisecond away.
        self._timer: asyncio.Handle | None = None
        self._timer_deadline = inf

    def wait(
        self,
        done: Callable[[int | _Refusal], None],
        *,
        timeout_seconds: float,
        retry: bool = False,
        inline: bool = False,
    ) -> None:
        """Call `done` once, within the timeout.

        With `retry`, a failed request is repeated, so that the caller outlasts a failover.
        `inline` saves two turns of the loop for a caller that has batched its reads already: the
        request is made now, and `done` is called from within the driver, or before this returns.
        """
        if self._read_index is None:
            self._loop.call_soon(done, 0)
            return
        deadline = self._loop.time() + timeout_seconds
        waiter: _Waiter[_Refusal] = _Waiter(
            done, self._last_request + 1, deadline, retry=retry, inline=inline
        )
        self._waiters.append(waiter)
        self._set_timer(deadline)
        # The reads of a leader are never postponed: it might be a follower by then.
        if inline and (not retry or self._request_count < REQUESTS_MAX):
            self._request()
        else:
            self._request_soon()

    def tick(self) -> None:
        """Repeat a request that may be lost; called at each tick of the driver."""
        self._ticks_since_request += 1
        if self._ticks_since_request >= _RETRY_TICKS:
            self.retry_now()

    def retry_now(self) -> None:
        """Make another request for the callers that retry, as after a change of the leader."""
        if any(waiter.retry for waiter in self._waiters):
            self._request_soon()

    def end_retries(self) -> None:
        """Refuse the callers that retry, since no request can succeed."""
        self._release(lambda waiter: waiter.retry, None)

    def _request_soon(self) -> None:
        self._is_due = True
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._request_if_due)

    def _request_if_due(self) -> None:
        self._is_scheduled = False
        if self._is_due and self._request_count < REQUESTS_MAX:
            self._request()

    def _request(self) -> None:
        assert self._read_index is not None
        self._is_due, self._ticks_since_request = False, 0
        self._last_request += 1
        self._request_count += 1
        answer = partial(self._on_answer, self._last_request)
        if self._gate.refusal is not None or not self._read_index(answer):
            answer(None)

    def _on_answer(self, request: int, time_ms: int | None) -> None:
        self._request_count -= 1
        if self._is_due:
            self._request_soon()
        if time_ms is None or self._gate.refusal is not None:
            self._release(lambda waiter: waiter.request <= request and not waiter.retry, None)
        else:
            self._release(lambda waiter: waiter.request <= request, time_ms)

    def _set_timer(self, deadline: float) -> None:
        if deadline < self._timer_deadline:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_deadline = deadline
            self._timer = self._loop.call_at(deadline + _TIMER_SECONDS, self._time_out)

    def _time_out(self) -> None:
        now = max(self._timer_deadline, self._loop.time())
        self._timer, self._timer_deadline = None, inf
        later = [waiter.deadline for waiter in self._waiters if waiter.deadline > now]
        self._set_timer(min(later, default=inf))
        self._release(lambda waiter: waiter.deadline <= now, None)

    def _release(self, has_ended: Callable[[_Waiter[_Refusal]], bool], time_ms: int | None) -> None:
        answer = (self._gate.refusal or self._unconfirmed) if time_ms is None else time_ms
        waiters, self._waiters = self._waiters, []
        inline: list[_Waiter[_Refusal]] = []
        for waiter in waiters:
            if not has_ended(waiter):
                self._waiters.append(waiter)
            elif waiter.inline:
                inline.append(waiter)
            else:
                # Not from within the driver, which would take an error of a caller for its own.
                self._loop.call_soon(waiter.done, answer)
        for waiter in inline:
            waiter.done(answer)
