"""Whether a node has what its cluster has committed.

A follower cannot tell that from what it is sent: a heartbeat names only the commit index that the
follower has acknowledged. So it sends read index requests. One that completes within an election
timeout shows that the node has applied all that was committed a moment ago.

    not current          after a start, a pause or the loss of its leader: not `ready`
    never been current   its data may be empty or partial: it also refuses reads and backups

`cluster-state.json` keeps the second over a restart.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from vaylix_replication import Status
    from vaylix_server.cluster.members.state import StateStore
    from vaylix_server.cluster.raft.driver import Driver
    from vaylix_server.settings import Settings
    from vaylix_server.write.write_path import WritePath

__all__ = ["REQUESTS_MAX", "CatchUp"]

# Requests that wait for the leader's answer, or for the log to be applied.
REQUESTS_MAX: Final = 64
# A request may be lost, and the core waits an election timeout for its answer.
_REPEAT_TICKS: Final = 2
_NEVER_CURRENT: Final = "never_caught_up"


class CatchUp:
    """Finds out when this node is current. Used on the loop's thread only."""

    def __init__(
        self, *, settings: Settings, store: StateStore, driver: Driver, write_path: WritePath
    ) -> None:
        self._store = store
        self._driver = driver
        self._gate = write_path.read_gate
        self._timeout_ms = settings.replication_election_timeout_max_ms
        self._stale_ms = max(1000 * settings.replication_stale_after_seconds, self._timeout_ms)
        self.is_current = False
        state = store.state
        self._is_new = state is None or state.is_new or not write_path.commit_index
        self._request_count = 0
        self._next_request_tick = 0
        self._checked_tick = 0
        self._update_gate()

    def is_stale(self, status: Status) -> bool:
        """Return whether the leader is unresponsive; a read replica starts no election for that."""
        return status.contact_ticks * self._driver.tick_ms > self._stale_ms

    def observe(self) -> None:
        """Follow the driver; called whenever it has worked, so the usual case is quick."""
        driver = self._driver
        tick = driver.tick_count
        if driver.is_paused or driver.is_state_outdated:
            self.is_current = False
        elif not self.is_current:
            if self._is_new:
                self._update_gate()
                self._store_is_new()
            is_due = tick >= self._next_request_tick and self._request_count < REQUESTS_MAX
            if is_due and driver.read_index(partial(self._on_answer, tick)):
                self._request_count += 1
                self._next_request_tick = tick + _REPEAT_TICKS
        elif tick != self._checked_tick and driver.is_following.is_set():
            self._checked_tick = tick
            status = driver.status
            assert status is not None
            if status.leader_id is None or status.receives_snapshot or self.is_stale(status):
                self.is_current = False

    def _on_answer(self, sent_tick: int, time_ms: int | None) -> None:
        driver = self._driver
        self._request_count -= 1
        waited_ms = (driver.tick_count - sent_tick) * driver.tick_ms
        if time_ms is None or waited_ms > self._timeout_ms or driver.is_state_outdated:
            return
        self.is_current = True
        self._next_request_tick = 0
        if self._is_new:
            self._is_new = False
            self._update_gate()
            self._store_is_new()

    def _update_gate(self) -> None:
        # A leader has the whole log, and its reads wait until that is applied.
        if self._is_new and self._driver.is_following.is_set():
            self._gate.refuse(
                _NEVER_CURRENT,
                "it does not have the data of its cluster yet; use another node, and if this "
                "lasts, see its log",
            )
        else:
            self._gate.allow(_NEVER_CURRENT)

    def _store_is_new(self) -> None:
        state = self._store.state
        if state is not None and state.is_new != self._is_new:
            self._store.update(msgspec.structs.replace(state, is_new=self._is_new))
