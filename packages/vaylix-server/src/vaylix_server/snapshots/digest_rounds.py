"""Computes a digest of the state once in each period, while requests are served.

A round begins after the first batch whose time lies in a new period. So all nodes choose the same
entry without a message. An idle node hashes its last entry again, since memory can change anyway.
No round begins during a snapshot, a dump or a restore. These also cancel a round, except for an
automatic snapshot, which waits.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from vaylix_server.state.digest import StateHasher
from vaylix_storage.errors import StorageBusyError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.snapshots.iteration_lock import IterationLock
    from vaylix_server.state.digest import Digest
    from vaylix_server.state.machine import StateMachine


class DigestRounds:
    """Passes each digest to `on_digest`. Used on the loop's thread only."""

    def __init__(
        self,
        machine: StateMachine,
        lock: IterationLock,
        *,
        period_seconds: int,
        is_wanted: Callable[[], bool],
        on_digest: Callable[[Digest], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._machine = machine
        self._lock = lock
        self._period_seconds = period_seconds
        self._is_wanted = is_wanted
        self._on_digest = on_digest
        self._hasher: StateHasher | None = None
        self._is_idle_round = False
        self._begun_at = self._loop.time()
        self._polled_index = 0
        machine.period_ms, machine.on_new_period = 1000 * period_seconds, self._on_new_period

    def poll(self) -> None:
        """Begin a round if the node is idle and has had none for a period."""
        previous, self._polled_index = self._polled_index, self._machine.last_applied
        is_due = self._loop.time() - self._begun_at >= self._period_seconds
        if is_due and previous == self._polled_index:
            self._begin(is_idle=True)

    def _on_new_period(self) -> None:
        # The other nodes may not have hashed the entry of an idle round.
        if self._is_idle_round:
            self._end()
        self._begin(is_idle=False)

    def _begin(self, *, is_idle: bool) -> None:
        if self._lock.is_free and self._is_wanted():
            # This runs while a batch is applied, where an error would stop the node.
            with suppress(MemoryError, StorageBusyError):
                self._hasher = StateHasher(self._machine)
                self._lock.cancel_background = self._end
                self._begun_at, self._is_idle_round = self._loop.time(), is_idle
                self._loop.call_soon(self._step, self._hasher)

    def _step(self, hasher: StateHasher) -> None:
        if hasher is not self._hasher:
            return
        # The iterator would keep all replaced keys in memory.
        is_restoring = self._machine.keyspace.is_being_restored
        is_replaced, has_more = self._lock.is_replaced(hasher.index), False
        try:
            if not (is_restoring or is_replaced) and self._is_wanted():
                with suppress(MemoryError):
                    if (digest := hasher.step()) is None:
                        self._loop.call_soon(self._step, hasher)
                        has_more = True
                    else:
                        self._on_digest(digest)
        finally:
            # Also after an error, since snapshots wait for the end.
            if not has_more:
                self._end()

    def _end(self) -> None:
        if self._hasher is not None:
            self._hasher.close()
            self._hasher = self._lock.cancel_background = None
