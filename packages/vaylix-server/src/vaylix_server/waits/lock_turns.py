"""Decides which waiters of a lock are told that it is free.

Nothing is stored, and the guard of an acquire alone decides who holds a lock.
"""

from __future__ import annotations

import asyncio
from heapq import nsmallest
from typing import TYPE_CHECKING, Final

from vaylix_protocol import UNTIL_FREE
from vaylix_protocol.consul_keys import CLIENT_LOCK_OWNER

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from vaylix_protocol import Selector
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.waits.registry import Wait
    from vaylix_server.waits.watches import Watch


# If the waiters that were told of a free lock have not taken it by then, 4 times as many are.
_TURN_SECONDS: Final = 0.1


class _Queue:
    def __init__(self) -> None:
        # The WAITs that name the key only with `UNTIL_FREE`, and the revisions that they have seen.
        self.revisions: dict[Wait, int] = {}
        self.refresh_count = 0


class LockTurns:
    """The waiters of all locks. `wake` has a WAIT compared soon. For the loop's thread only."""

    def __init__(
        self, machine: StateMachine, now_ms: Callable[[], int], wake: Callable[[Wait], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._machine = machine
        self._now_ms = now_ms
        self._wake = wake
        self._queues: dict[bytes, _Queue] = {}

    def add(self, wait: Wait) -> None:
        """Enter a WAIT in the queues of its locks, before its first comparison."""
        keys = [each for each in wait.selectors if not each.is_prefix]
        watched = {each.name for each in keys if each.tag.count != UNTIL_FREE}
        for each in keys:
            if each.name not in watched:
                queue = self._queues.setdefault(each.name, _Queue())
                queue.revisions.setdefault(wait, each.tag.revision)

    def remove(self, wait: Wait) -> None:
        """Forget a WAIT that has been answered or cancelled, also one that was never added."""
        for each in wait.selectors:
            if (queue := self._queues.get(each.name)) is not None:
                queue.revisions.pop(wait, None)
                if not queue.revisions:
                    del self._queues[each.name]

    def on_refresh(self, watch: Watch) -> Container[Wait]:
        """Note the new tag of a watch; return the WAITs that need no comparison for it."""
        queue = None if watch.is_prefix else self._queues.get(watch.name)
        if queue is None:
            return ()
        queue.refresh_count += 1
        if watch.tag is not None and not watch.tag.count:
            self._give_turn(queue, queue.refresh_count, 1)
        elif not self._holds_lock(watch.name):
            return ()
        return queue.revisions

    def holds_back(self, wait: Wait, selector: Selector) -> bool:
        """Return whether a comparison must not report a selector, although its tag differs."""
        del wait
        is_for_lock = selector.tag.count == UNTIL_FREE and not selector.is_prefix
        return is_for_lock and self._holds_lock(selector.name)

    def _give_turn(self, queue: _Queue, refresh_count: int, count: int) -> None:
        """Tell the oldest waiters of a lock that is still free."""
        if queue.refresh_count == refresh_count:
            for wait in nsmallest(count, queue.revisions, key=queue.revisions.__getitem__):
                self._wake(wait)
            if count < len(queue.revisions):
                self._loop.call_later(
                    _TURN_SECONDS, self._give_turn, queue, refresh_count, 4 * count
                )

    def _holds_lock(self, key: bytes) -> bool:
        entry = self._machine.keyspace.table.find(key, self._now_ms())
        return bool(entry and entry.expires_at_ms and CLIENT_LOCK_OWNER.match(entry.value))
