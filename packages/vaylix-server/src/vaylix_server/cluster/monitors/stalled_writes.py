"""Reports that writes keep timing out at this node, whatever the cause.

There are two signs of that:

- On the leader, entries wait, and none is acknowledged for the ack timeout plus the maximum
  election timeout. The checks that know a cause have run by then.
- On any ready node, a write times out that began after an earlier one had timed out. So a single
  incident does not count, however many writes it has hit.

The node stays ready and refuses nothing: neither sign shows that another node would do better, or
that the next write will fail.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

from vaylix_server.cluster.monitors.ack_needs import acknowledged_index, is_satisfied

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.raft.status import DriverStatus
    from vaylix_server.interfaces import Progress
    from vaylix_server.settings import Settings
    from vaylix_server.telemetry.problems import Problems
    from vaylix_server.write.write_path import WritePath


_PROBLEM: Final = "writes_stalled"
# In ack timeouts without a timeout: the report ends, and later the series. A series must outlast
# the tenure of another leader, since each large write may cost a handover.
_REPORT_PAUSE: Final = 2
_SERIES_PAUSE: Final = 4


class StalledWrites:
    """Keeps `cause` and the reason in HEALTH current. Used on the loop's thread only.

    `timeout_count` returns a number that rises whenever writes time out at this node.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        driver: DriverStatus,
        peers: Peers,
        write_path: WritePath,
        progress: Callable[[], Progress],
        timeout_count: Callable[[], int],
        problems: Problems,
    ) -> None:
        self._driver = driver
        self._peers = peers
        self._write_path = write_path
        self._progress = progress
        self._timeout_count = timeout_count
        self._problems = problems
        self._ack_timeout_seconds = settings.replication_ack_timeout_ms / 1000
        self._wait_ms_max = (
            settings.replication_ack_timeout_ms + settings.replication_election_timeout_max_ms
        )
        # The last acknowledged entry, and the tick since which later ones wait.
        self._acknowledged = self._waiting_tick = 0
        self._seen_timeout_count = 0
        # The first and the last time of the present series of timeouts.
        self._first_timeout = self._last_timeout = -inf
        self._timeout_cause = ""
        # Cause and remedy, while writes are stalled.
        self.cause: str | None = None

    def tick(self, *, is_ready: bool) -> None:
        """Check for both signs. A node that is not ready has another reason for its timeouts."""
        has_timeouts = self._keeps_timing_out(is_ready=is_ready)
        self.cause = self._explain_waiting() or (self._timeout_cause if has_timeouts else None)
        if self.cause is None:
            self._problems.resolve(_PROBLEM)
        else:
            self._problems.report(_PROBLEM, self.cause)

    def _keeps_timing_out(self, *, is_ready: bool) -> bool:
        now, count = self._driver.now(), self._timeout_count()
        has_timeout, self._seen_timeout_count = count != self._seen_timeout_count, count
        if not is_ready or self._write_path.data_refusal is not None:
            return False
        ack_seconds = self._ack_timeout_seconds
        if has_timeout:
            if now - self._last_timeout > _SERIES_PAUSE * ack_seconds:
                self._first_timeout = now
            self._last_timeout, self._timeout_cause = now, self._explain_timeout()
        is_recent = now - self._last_timeout <= _REPORT_PAUSE * ack_seconds
        return is_recent and self._last_timeout - self._first_timeout >= ack_seconds

    def _explain_waiting(self) -> str | None:
        """Return why no entry is acknowledged; None if that is not so, or not yet for long."""
        driver, mode = self._driver, self._write_path.ack_mode
        if not driver.is_leader or self._write_path.data_refusal is not None:
            self._waiting_tick = driver.tick_count
            return None
        progress = self._progress()
        index = acknowledged_index(mode, progress)
        if index != self._acknowledged or index >= driver.log_end[1]:
            self._acknowledged, self._waiting_tick = index, driver.tick_count
        if (driver.tick_count - self._waiting_tick) * driver.tick_ms <= self._wait_ms_max:
            return None
        if not is_satisfied(mode, progress.own_id, progress.match, progress.commit):
            return (
                f"--write-ack-mode {mode.name} is not satisfied even by all voters; add the voter "
                "that it needs with CLUSTER JOIN, or restart the nodes with another mode"
            )
        lacking = ", ".join(sorted(name for name, at in progress.match.items() if at <= index))
        return (
            f"entry {index + 1} is not stored on {lacking}; check the disks of these nodes, and "
            "the bandwidth and the MTU of the links to them"
        )

    def _explain_timeout(self) -> str:
        leader = self._driver.leader_id
        if leader is None or self._driver.is_leader:
            return (
                "writes take longer than --replication-ack-timeout-ms; check the load, the disks "
                "of the voters, and the bandwidth and the MTU of the links between them"
            )
        if not self._peers.has_links(leader):
            return f"this node has no link to its leader {leader}; check the network between them"
        return (
            f"the leader {leader} does not answer forwarded writes in time; check its HEALTH, and "
            "the bandwidth and the MTU of the link to it"
        )
