"""How long a client may be idle, on a loop whose time the test moves."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable
from typing import cast

from vaylix_server.connections.idle_timer import IdleTimer

LIMIT = 60.0


class Handle:
    def __init__(self) -> None:
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class FakeLoop:
    """Time and timers, and nothing else of a loop."""

    def __init__(self) -> None:
        self.now = 1000.0
        self._order = itertools.count()
        self._timers: list[tuple[float, int, Handle, Callable[[], None]]] = []

    def time(self) -> float:
        return self.now

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Handle:
        handle = Handle()
        heapq.heappush(self._timers, (self.now + seconds, next(self._order), handle, callback))
        return handle

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while self._timers and self._timers[0][0] <= end:
            self.now, _, handle, callback = heapq.heappop(self._timers)
            if not handle.is_cancelled:
                callback()
        self.now = end


class Client:
    def __init__(self) -> None:
        self.loop = FakeLoop()
        self.waits = False
        self.ended_at: list[float] = []
        self.timer = IdleTimer(cast("asyncio.AbstractEventLoop", self.loop), self)

    def is_busy(self) -> bool:
        return self.waits

    def on_timeout(self) -> None:
        self.ended_at.append(self.loop.now)

    def send_request(self) -> None:
        self.timer.last_active = self.loop.now


def test_an_idle_client_is_closed_at_the_limit() -> None:
    client = Client()
    client.timer.start(LIMIT)
    client.loop.advance(LIMIT - 0.1)
    assert client.ended_at == []
    client.loop.advance(0.1)
    assert client.ended_at == [1000 + LIMIT]
    client.loop.advance(1000)
    assert len(client.ended_at) == 1


def test_each_request_restarts_the_idle_time() -> None:
    client = Client()
    client.timer.start(LIMIT)
    for pause in (1, 5, 25, 59.9):
        for _ in range(100):
            client.loop.advance(pause)
            client.send_request()
    assert client.ended_at == []
    last_request = client.loop.now
    client.loop.advance(2 * LIMIT)
    assert client.ended_at == [last_request + LIMIT]


def test_no_activity_extends_a_deadline() -> None:
    client = Client()
    client.timer.start(LIMIT, is_deadline=True)
    client.waits = True
    for _ in range(70):
        client.loop.advance(1)
        client.send_request()
    assert client.ended_at == [1000 + LIMIT]


def test_a_client_that_waits_for_a_reply_is_not_idle() -> None:
    client = Client()
    client.timer.start(LIMIT)
    client.waits = True
    client.loop.advance(10 * LIMIT)
    assert client.ended_at == []
    client.waits = False
    client.loop.advance(LIMIT)
    assert len(client.ended_at) == 1


def test_a_limit_can_be_replaced_and_lifted() -> None:
    client = Client()
    client.timer.start(LIMIT)
    client.loop.advance(LIMIT / 2)
    client.timer.start(LIMIT)
    client.loop.advance(LIMIT - 1)
    assert client.ended_at == [], "the first limit no longer counts"
    client.timer.stop()
    client.timer.stop()
    client.loop.advance(10 * LIMIT)
    assert client.ended_at == []
