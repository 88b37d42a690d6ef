"""Gives the lead to a voter with a higher `--leader-priority`. Elections ignore priorities.

Only a leader acts, and only upwards, so priorities alone cause no cycle. A preferred node that
fails whenever it leads would. So each of its recent tenures, and each failed attempt, lengthens its
next wait. Every node counts the tenures: any may lead next, and one that crashes forgets its own.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.members.leadership import transfer_to_best
from vaylix_node.internal.raft.successors import Cause

if TYPE_CHECKING:
    from vaylix_node.internal.raft.driver import Driver
    from vaylix_server.cluster.events import Events


# For how long a voter must have been healthy under this leader, by the number of its tenures.
_WAITS_MS: Final = (10_000, 10_000, 40_000, 160_000, 600_000)
_TENURE_COUNTS_SECONDS: Final = 3600
_TENURES_MAX: Final = 64
# A moment of lag takes back so many times its length, so a voter must keep up most of the time.
_LAG_WEIGHT: Final = 4
# A better voter that is due so soon is awaited, which saves an election.
_SOON_MS: Final = 5000


class PreferredLeader:
    """Used on the loop's thread only. `Driver.reports` has all priorities, also this node's."""

    def __init__(self, driver: Driver, events: Events) -> None:
        self._driver = driver
        self._events = events
        self._tick_count = 0
        self._priorities: dict[str, int] = {}
        # By voter that would be a better leader: for how much longer it must keep up.
        self._due_in_ms: dict[str, float] = {}
        # When which node began to lead or was asked to, oldest first.
        self._tenures: deque[tuple[float, str]] = deque(maxlen=_TENURES_MAX)
        # Whether this node leads by PROMOTE FOLLOWER, and no priority has changed since.
        self.is_promoted = False

    def tick(self, *, is_busy: bool) -> None:
        """Hand over if that is due; `is_busy` says that this would disturb an operator's work."""
        driver, status = self._driver, self._driver.status.raft
        assert status is not None
        elapsed_ms = (driver.status.tick_count - self._tick_count) * driver.status.tick_ms
        self._tick_count = driver.status.tick_count
        for name, report in driver.reports.items():
            if self._priorities.setdefault(name, report.priority) != report.priority:
                self._priorities[name], self.is_promoted = report.priority, False
        if status.transferee is None and status.leader_id is not None:
            self._note_tenure(status.leader_id)
        is_free = status.transferee is None and len({*self._priorities.values()}) > 1
        before, self._due_in_ms = self._due_in_ms, {}
        for peer in driver.rank_successors(Cause.PRIORITY) if is_free else ():
            name, wait_ms = peer.node_id, self._wait_ms(peer.node_id)
            step_ms = (
                -elapsed_ms if peer.match >= driver.recent_commit else _LAG_WEIGHT * elapsed_ms
            )
            self._due_in_ms[name] = max(0, min(before.get(name, inf) + step_ms, wait_ms))
        best = next((name for name, ms in self._due_in_ms.items() if ms < _SOON_MS), None)
        if best is None or self._due_in_ms[best] or is_busy or self.is_promoted:
            return
        if transfer_to_best(driver, Cause.PRIORITY, lambda name: name == best):
            self._note_tenure(best)
            self._events.inform(f"transferring leadership to {best}: it has a higher priority")

    def _note_tenure(self, name: str) -> None:
        if not self._tenures or self._tenures[-1][1] != name:
            self._tenures.append((self._driver.status.now(), name))

    def _wait_ms(self, name: str) -> int:
        oldest = self._driver.status.now() - _TENURE_COUNTS_SECONDS
        count = sum(at > oldest and each == name for at, each in self._tenures)
        return _WAITS_MS[min(count, len(_WAITS_MS) - 1)]
