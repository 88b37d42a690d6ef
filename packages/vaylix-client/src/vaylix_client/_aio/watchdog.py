"""Drives a `LeaderWatch` under asyncio: one timer, and a task while other nodes are asked."""

from __future__ import annotations

import asyncio
from math import inf
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from vaylix_client._base.settings import Settings
    from vaylix_client._call import Outcome
    from vaylix_client._connection.leader_watch import LeaderWatch


# Returns the answer of a node to HEALTH, on a connection of its own.
AskHealth: TypeAlias = "Callable[[Settings, tuple[str, str] | None], Awaitable[Outcome]]"


class Watchdog:
    """Calls `give_up` when the node of a connection does not answer and another one leads."""

    def __init__(self, watch: LeaderWatch, ask: AskHealth, give_up: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self.watch = watch
        self._ask = ask
        self._give_up = give_up
        # Never postponed, which would cost every call; it checks the time when it fires.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf
        self.task: asyncio.Task[None] | None = None

    def on_request(self) -> None:
        """Record that a request waits for its answer."""
        self.watch.on_request(self._loop.time())
        self._schedule()

    def stop(self) -> None:
        """Ask no more; `task` ends soon."""
        if self._timer is not None:
            self._timer.cancel()
        if self.task is not None:
            self.task.cancel()

    def _schedule(self) -> None:
        due_at = self.watch.due_at
        if self.task is None and due_at is not None and due_at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_at = self._loop.call_at(due_at, self._on_timer), due_at

    def _on_timer(self) -> None:
        due_at, self._timer, self._timer_at = self._timer_at, None, inf
        if self.watch.due_at == due_at:
            self.task = self._loop.create_task(self._ask_others(due_at))
        self._schedule()

    async def _ask_others(self, due_at: float) -> None:
        for node in self.watch.nodes_to_ask():
            health = await self._ask(node, self.watch.login)
            self.watch.on_health(node, health, self._loop.time())
        self.task = None
        # Otherwise the node has answered meanwhile.
        if self.watch.due_at == due_at:
            if self.watch.is_replaced:
                self._give_up()
                return
            self.watch.on_round_end(self._loop.time())
        self._schedule()
