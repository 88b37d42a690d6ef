"""The journal: cluster events, derived by comparing successive polls."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from vaylix_protocol import reasons
from vaylix_tui.facts.node import BEHIND_ENTRIES, INFO
from vaylix_tui.facts.text import Grade, duration, number

if TYPE_CHECKING:
    from vaylix_tui.facts.cluster import ClusterFacts
    from vaylix_tui.facts.node import NodeFacts


LINES_MAX: Final = 500
_REFUSALS: Final = {
    "SRV-016": "{command} is not supported by {node} (SRV-016)",
    "SRV-017": "{command} needs a permission that {user} lacks (SRV-017)",
}


@dataclass(frozen=True, slots=True)
class News:
    """A journal entry with its wall-clock time."""

    time: float
    grade: Grade
    text: str


@dataclass(slots=True)
class _NodeState:
    """The state of a node at the previous poll."""

    unreachable_since: float | None = None
    behind_since: float | None = None
    lag_max: int = 0
    is_in_maintenance: bool | None = None
    problem: str | None = None


class Journal:
    """Records changes between polls. `now` is monotonic time; `wall` is for display."""

    def __init__(self) -> None:
        self.lines: deque[News] = deque(maxlen=LINES_MAX)
        self._is_cluster_in_maintenance: bool | None = None
        self._seen: dict[str, _NodeState] = {}
        self._refused: set[str] = set()
        self._is_settled = False
        self._is_quorum_lost = False
        self._leader: str | None = None
        self._leads_since: tuple[str, int, float] | None = None
        self._leaderless_since: float | None = None
        self._handover_at: float | None = None

    def note(self, wall: float, grade: Grade, text: str) -> None:
        """Add a line; the newest comes first."""
        self.lines.appendleft(News(wall, grade, text))

    def handover_seconds(self, now: float) -> float | None:
        """Return the time since the last change of the leader; `None` if none was seen."""
        return None if self._handover_at is None else now - self._handover_at

    def leading_seconds(self, now: float) -> float:
        """Return for how long the leader has been seen to lead in its term."""
        return 0.0 if self._leads_since is None else now - self._leads_since[2]

    def leaderless_seconds(self, now: float) -> float:
        """Return for how long there has been no leader."""
        return 0.0 if self._leaderless_since is None else now - self._leaderless_since

    def observe(self, cluster: ClusterFacts, now: float, wall: float) -> None:
        """Record what has changed since the last call."""
        for node in cluster.nodes:
            if node.is_asked:
                self._observe_node(cluster, node, now, wall)
        self._observe_leader(cluster, now, wall)
        self._observe_start(cluster, wall)
        if cluster.is_quorum_lost and cluster.answering and not self._is_quorum_lost:
            self.note(wall, Grade.BAD, "quorum lost: no leader, no writes")
        self._is_quorum_lost = cluster.is_quorum_lost

    def _observe_start(self, cluster: ClusterFacts, wall: float) -> None:
        was_settled = self._is_settled
        self._is_settled = bool(cluster.nodes) and all(node.is_asked for node in cluster.nodes)
        if was_settled or not self._is_settled or not cluster.answering:
            return
        count = len(cluster.answering)
        text = f"connected to {count} node{'s' * (count != 1)}"
        if cluster.leader is not None:
            text += f"; leader {cluster.leader.name}"
            if cluster.leader.term:
                text += f", term {cluster.leader.term}"
        self.note(wall, Grade.GOOD, text)

    def _observe_leader(self, cluster: ClusterFacts, now: float, wall: float) -> None:
        name = cluster.leader_name
        leads = None if cluster.leader is None else (cluster.leader.name, cluster.leader.term)
        if leads is None:
            self._leads_since = None
        elif self._leads_since is None or self._leads_since[:2] != leads:
            self._leads_since = (*leads, now)
        if name is None:
            if self._leader is not None and self._leaderless_since is None and cluster.answering:
                self._leaderless_since = now
                before = cluster.find(self._leader)
                if before is not None and before.answers:
                    self.note(wall, Grade.BAD, f"{self._leader} is no longer leader")
            return
        if self._leader is not None and name != self._leader:
            seconds = self.leaderless_seconds(now)
            self._handover_at = now
            term = "" if cluster.leader is None else f" in term {cluster.leader.term}"
            text = f"{name} replaced {self._leader} as leader{term}"
            if seconds:
                text += f"; {duration(seconds)} without a leader"
            self.note(wall, Grade.WARNING, text)
        elif self._leaderless_since is not None:
            period = duration(self.leaderless_seconds(now))
            self.note(wall, Grade.WARNING, f"{name} is leader again, after {period} without one")
        self._leader, self._leaderless_since = name, None

    def _observe_node(
        self, cluster: ClusterFacts, node: NodeFacts, now: float, wall: float
    ) -> None:
        seen = self._seen.setdefault(node.address, _NodeState())
        if not node.answers:
            if seen.unreachable_since is None:
                seen.unreachable_since = now
                why = node.failure or "timed out"
                self.note(wall, Grade.BAD, f"{node.name} does not answer: {why}")
            return
        if seen.unreachable_since is not None:
            period = duration(int(now - seen.unreachable_since))
            self.note(wall, Grade.GOOD, f"{node.name} answers again, after {period}")
            seen.unreachable_since = None
        self._observe_maintenance(seen, cluster, node, wall)
        self._observe_problem(seen, node, wall)
        self._observe_lag(seen, cluster, node, now, wall)
        for command, code in node.refused.items():
            text = _REFUSALS.get(code, "{command} is refused at {node} ({code})")
            line = text.format(command=command, node=node.name, user=cluster.user, code=code)
            # INFO needs the same permission as METRICS.
            if line not in self._refused and command != INFO:
                self._refused.add(line)
                self.note(wall, Grade.NOTE, line)

    def _observe_maintenance(
        self, seen: _NodeState, cluster: ClusterFacts, node: NodeFacts, wall: float
    ) -> None:
        is_on = "node" in node.maintenance_scopes if cluster.is_cluster else node.is_in_maintenance
        self._note_maintenance(node.name, wall, was_on=seen.is_in_maintenance, is_on=is_on)
        seen.is_in_maintenance = is_on
        # Only the leader is certain to be current.
        if node is cluster.leader:
            was_on, is_on = self._is_cluster_in_maintenance, cluster.is_in_maintenance
            self._note_maintenance("the cluster", wall, was_on=was_on, is_on=is_on)
            self._is_cluster_in_maintenance = is_on

    def _note_maintenance(
        self, name: str, wall: float, *, was_on: bool | None, is_on: bool
    ) -> None:
        if was_on is None and is_on:
            self.note(wall, Grade.NOTE, f"{name} is in maintenance")
        elif was_on is not None and was_on != is_on:
            self.note(wall, Grade.NOTE, f"maintenance on {name} {'began' if is_on else 'ended'}")

    def _observe_problem(self, seen: _NodeState, node: NodeFacts, wall: float) -> None:
        name = None if node.problem is None else reasons.first(node.problem)[0]
        if name == seen.problem:
            return
        if name is None:
            self.note(wall, Grade.GOOD, f"{node.name}: {seen.problem} is resolved")
        else:
            grade = Grade.BAD if node.has_failed else Grade.WARNING
            self.note(wall, grade, f"{node.name}: {node.problem}")
        seen.problem = name

    def _observe_lag(
        self, seen: _NodeState, cluster: ClusterFacts, node: NodeFacts, now: float, wall: float
    ) -> None:
        if node in cluster.behind:
            seen.behind_since = now if seen.behind_since is None else seen.behind_since
            seen.lag_max = max(seen.lag_max, cluster.lag(node) or 0)
        elif seen.behind_since is not None and cluster.leader is not None:
            period, most = duration(int(now - seen.behind_since)), number(seen.lag_max)
            if seen.lag_max >= BEHIND_ENTRIES:
                self.note(wall, Grade.NOTE, f"{node.name} lagged by {most} entries for {period}")
            seen.behind_since, seen.lag_max = None, 0
