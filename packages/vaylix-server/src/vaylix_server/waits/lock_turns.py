"""Decides which waiters of a lock are notified that it is free.

1. A *waiter* is a WAIT with a selector whose count is `UNTIL_FREE`. The revision in that selector
   is its position in the queue, so a repeated WAIT keeps it, also on another node.
2. While the key is absent, the node notifies waiters in *turns*: first one, then four times as many
   in each turn. So waiters that never take the lock delay the others by a few turns only.
3. A waiter that arrives during a turn waits for the next one. Otherwise a client that asks again
   immediately after its release would overtake the waiter that has just been notified.
4. A value that is no lock is reported to all waiters, since no release will follow.
5. Nothing is stored, and the guard of an acquire alone decides who holds a lock.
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


# Time for a waiter to take the lock, also in a busy cluster. Not Final: tests change it.
TURN_SECONDS = 0.1
_TURN_GROWTH: Final = 4


class _Queue:
    """The waiters of one key. It exists while it has a waiter or a turn."""

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.positions: dict[Wait, int] = {}
        # The waiters that do not also watch the key, and so need no comparison at each change.
        self.not_watching: set[Wait] = set()
        # Whether a waiter was compared since the queue was last empty. From then on the key has a
        # watch, and only a write or an expiry refreshes that.
        self.is_compared = False
        # The present turn: its end, its waiters, and the revision of the keyspace at its start.
        self.timer: asyncio.TimerHandle | None = None
        self.notified: set[Wait] = set()
        self.turn_revision = 0

    def end_turn(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
        self.notified.clear()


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
        for selector in wait.selectors:
            if is_for_lock(selector):
                self._enter(wait, selector.name, selector.tag.revision)
        for selector in wait.selectors:
            queue = self._queues.get(selector.name)
            if queue is not None and not selector.is_prefix and not is_for_lock(selector):
                queue.not_watching.discard(wait)

    def remove(self, wait: Wait) -> None:
        """Forget a WAIT that has been answered or cancelled, also one that was never added."""
        for selector in wait.selectors:
            queue = self._queues.get(selector.name)
            if queue is not None:
                queue.positions.pop(wait, None)
                queue.not_watching.discard(wait)
                queue.notified.discard(wait)
                self._drop_if_unused(queue)

    def on_refresh(self, watch: Watch) -> Container[Wait]:
        """Note the new tag of a watch; return the WAITs that need no comparison for it."""
        queue = None if watch.is_prefix else self._queues.get(watch.name)
        if queue is None:
            return ()
        if watch.tag is not None and watch.tag.count:
            queue.end_turn()
            self._drop_if_unused(queue)
            value = self._value_of(queue.key)
            return queue.not_watching if value is not None and _is_lock(value) else ()
        if queue.is_compared:
            # Also if the tag is the same: the lock was taken and released between two refreshes.
            self._begin_turn(queue, 1)
        return queue.not_watching

    def holds_back(self, wait: Wait, selector: Selector) -> bool:
        """Return whether a comparison must not report a selector, although its tag differs."""
        queue = self._queues.get(selector.name) if is_for_lock(selector) else None
        if queue is None:
            return False
        queue.is_compared = True
        value = self._value_of(queue.key)
        if value is not None:
            return _is_lock(value)
        if queue.timer is None:
            self._begin_turn(queue, 1)
        return wait not in queue.notified

    def _enter(self, wait: Wait, key: bytes, revision: int) -> None:
        queue, latest = self._queues.get(key), self._machine.keyspace.table.revision
        if queue is None:
            queue = self._queues[key] = _Queue(key)
        elif not queue.positions and latest != queue.turn_revision:
            # The lock may have been taken since the turn began, while no WAIT watched the key.
            queue.end_turn()
        # A revision that is still to come is from before the data was replaced, and so the oldest.
        queue.positions[wait] = revision if revision <= latest else 0
        queue.not_watching.add(wait)

    def _begin_turn(self, queue: _Queue, count: int) -> None:
        """Notify the first `count` waiters."""
        queue.end_turn()
        first = nsmallest(count, queue.positions, key=queue.positions.__getitem__)
        if not first:
            self._drop_if_unused(queue)
            return
        queue.notified.update(first)
        queue.turn_revision = self._machine.keyspace.table.revision
        next_count = _TURN_GROWTH * len(first)
        queue.timer = self._loop.call_later(TURN_SECONDS, self._begin_turn, queue, next_count)
        for wait in first:
            self._wake(wait)

    def _drop_if_unused(self, queue: _Queue) -> None:
        if not queue.positions:
            queue.is_compared = False
            if queue.timer is None:
                del self._queues[queue.key]

    def _value_of(self, key: bytes) -> bytes | None:
        entry = self._machine.keyspace.table.find(key, self._now_ms())
        return None if entry is None else entry.value


def is_for_lock(selector: Selector) -> bool:
    """Return whether a selector asks for a turn at a lock."""
    return selector.tag.count == UNTIL_FREE and not selector.is_prefix


def _is_lock(value: bytes) -> bool:
    # Also without an expiry, as for the client, which would otherwise repeat its acquire in a loop.
    return CLIENT_LOCK_OWNER.match(value) is not None
