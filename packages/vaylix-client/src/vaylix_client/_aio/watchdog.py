"""Drives a `LeaderWatch` under asyncio: one timer, and a task while other nodes are asked."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_client._connection.leader_watch import LeaderWatch


class Probes(Protocol):
    """The connections on which the other nodes are asked."""

    async def ask(self, watch: LeaderWatch) -> None:
        """Ask the nodes of one round."""

    def close(self) -> None:
        """Close the connections; the next round opens new ones."""


class Watchdog:
    """Calls `give_up` when a connection gets no answer, and a new one is known to do better."""

    def __init__(self, watch: LeaderWatch, probes: Probes, give_up: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self.watch = watch
        watch.wake = self._wake
        self._probes = probes
        self._give_up = give_up
        # Never postponed, which would cost every call; it checks the time when it fires.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf
        self.task: asyncio.Task[None] | None = None

    def on_request(self) -> None:
        """Record that a request waits for its answer."""
        self.watch.on_request(self._loop.time())
        self._schedule()

    def on_input(self, *, is_waiting: bool) -> None:
        """Record that the node has sent something, and whether requests still wait."""
        was_asking = self.watch.is_asking
        self.watch.on_input(self._loop.time(), is_waiting=is_waiting)
        if was_asking and self.task is None:
            self._probes.close()
        if is_waiting:
            self._schedule()

    def stop(self) -> None:
        """Ask no more; `task` ends soon."""
        if self._timer is not None:
            self._timer.cancel()
        if self.task is not None:
            self.task.cancel()
        self.watch.stop_asking()
        self._probes.close()

    def _wake(self) -> None:
        # The loop may be closed.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._on_wake)

    def _on_wake(self) -> None:
        if self.watch.due_at is not None and self.watch.is_replaced:
            self._give_up()

    def _schedule(self) -> None:
        due_at = self.watch.due_at
        if self.task is None and due_at is not None and due_at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_at = self._loop.call_at(due_at, self._on_timer), due_at

    def _on_timer(self) -> None:
        due_at, self._timer, self._timer_at = self._timer_at, None, inf
        if self.watch.due_at != due_at:
            self._schedule()
        elif self.watch.begin_round(self._loop.time()):
            self.task = self._loop.create_task(self._ask_others(due_at))
        else:
            self._end_round(due_at)

    async def _ask_others(self, due_at: float) -> None:
        await self._probes.ask(self.watch)
        self.task = None
        self._end_round(due_at)

    def _end_round(self, due_at: float) -> None:
        # Otherwise the node has answered meanwhile.
        if self.watch.due_at == due_at:
            if self.watch.is_replaced:
                self._give_up()
                return
            self.watch.on_round_end(self._loop.time())
        if not self.watch.is_asking:
            self._probes.close()
        self._schedule()
