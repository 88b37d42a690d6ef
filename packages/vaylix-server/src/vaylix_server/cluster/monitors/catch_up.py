"""Whether a node has what its cluster has committed.

A follower cannot tell that from what it is sent: a heartbeat names only the commit index that the
follower has acknowledged. So it sends read index requests. One that completes within an election
timeout shows that the node has applied all that was committed a moment ago. A node that is current
goes on asking: it may hear its leader and still fall behind, as with a wrong MTU.

    not current          after a start, a pause, the loss of its leader or a long lag: not `ready`
    never been current   its data may be empty or partial: it also refuses reads and backups

`cluster-state.json` keeps the second over a restart.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from vaylix_node.internal.members.state import StateStore
    from vaylix_node.internal.raft.status import DriverStatus
    from vaylix_node.internal.system.read_barrier import ReadIndex
    from vaylix_replication import Status
    from vaylix_server.settings import Settings
    from vaylix_server.write.write_path import WritePath


# Requests that wait for the leader's answer, or for the log to be applied.
REQUESTS_MAX: Final = 64
# A request may be lost, and the core waits an election timeout for its answer.
_REPEAT_TICKS: Final = 2
_NEVER_CURRENT: Final = "never_caught_up"


class CatchUp:
    """Finds out when this node is current. Used on the loop's thread only."""

    def __init__(
        self,
        *,
        settings: Settings,
        store: StateStore,
        driver: DriverStatus,
        read_index: ReadIndex,
        write_path: WritePath,
    ) -> None:
        self._store = store
        self._driver = driver
        self._read_index = read_index
        self._gate = write_path.read_gate
        self._timeout_ms = settings.replication_election_timeout_max_ms
        self._stale_ms = max(1000 * settings.replication_stale_after_seconds, self._timeout_ms)
        # A serving follower fails each read that waits for longer than the ack timeout.
        is_serving, ack_ms = settings.follower_mode == "serve", settings.replication_ack_timeout_ms
        self._lag_ms_max = (ack_ms if is_serving else self._stale_ms) + self._timeout_ms
        self.is_current = False
        # Whether it has fallen behind a leader that it heard, which no election explains.
        self.is_lagging = False
        state = store.state
        self._is_new = state is None or state.is_new or not write_path.commit_index
        self._request_count = 0
        self._next_request_tick = 0
        # The node has all that was committed at this tick and time. Ticks omit pauses.
        self._now = asyncio.get_running_loop().time
        self._confirmed_tick, self._confirmed_at = 0, self._now()
        self._update_gate()

    def is_stale(self, status: Status) -> bool:
        """Return whether the leader is unresponsive; a read replica starts no election for that."""
        return status.contact_ticks * self._driver.tick_ms > self._stale_ms

    def unconfirmed_ms(self) -> int:
        """Return the length of the last period of which a current node may lack entries."""
        # A leader needs up to two election timeouts to notice that it is cut off.
        return max(round(1000 * (self._now() - self._confirmed_at)), 2 * self._timeout_ms)

    def observe(self) -> None:
        """Follow the driver: at each tick, and whenever it has worked while this is not current."""
        driver = self._driver
        tick = driver.tick_count
        if driver.is_paused or driver.is_state_outdated:
            self.is_current = False
            self._next_request_tick = 0
        elif not self.is_current:
            if self._is_new:
                self._update_gate()
                self._store_is_new()
            self._ask(tick, repeat_ticks=_REPEAT_TICKS)
        elif driver.is_leader:
            self._confirmed_tick, self._confirmed_at = tick, self._now()
        elif self._has_fallen_behind(tick):
            self.is_current = False
            self._next_request_tick = 0
        else:
            self._ask(tick, repeat_ticks=driver.election_ticks_min // 2)

    def _has_fallen_behind(self, tick: int) -> bool:
        status = self._driver.raft
        assert status is not None
        if status.leader_id is None or status.receives_snapshot or self.is_stale(status):
            return True
        unconfirmed_ms = (tick - self._confirmed_tick) * self._driver.tick_ms
        is_heard = status.contact_ticks < self._driver.election_ticks_min
        self.is_lagging = is_heard and unconfirmed_ms > self._lag_ms_max
        return self.is_lagging or unconfirmed_ms > self._stale_ms + self._timeout_ms

    def _ask(self, tick: int, *, repeat_ticks: int) -> None:
        if tick < self._next_request_tick or self._request_count >= REQUESTS_MAX:
            return
        # Counted first: the driver runs within the call, which may lead to `observe` again.
        self._request_count += 1
        self._next_request_tick = tick + repeat_ticks
        if not self._read_index(partial(self._on_answer, tick, self._now())):
            self._request_count -= 1
            self._next_request_tick = tick

    def _on_answer(self, sent_tick: int, sent_at: float, time_ms: int | None) -> None:
        driver = self._driver
        self._request_count -= 1
        if time_ms is None or driver.is_state_outdated:
            return
        self._confirmed_tick = max(self._confirmed_tick, sent_tick)
        self._confirmed_at = max(self._confirmed_at, sent_at)
        if (driver.tick_count - sent_tick) * driver.tick_ms > self._timeout_ms:
            return
        self.is_current, self.is_lagging = True, False
        if self._is_new:
            self._is_new = False
            self._update_gate()
            self._store_is_new()

    def _update_gate(self) -> None:
        # A leader has the whole log, and its reads wait until that is applied.
        if self._is_new and not self._driver.is_leader:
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
