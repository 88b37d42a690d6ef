"""A serving follower that hears its leader, and cannot send to it.

Such a node starts no election and keeps the name of its leader. There are two faults:

- It has no link, as behind a one-way firewall. It then fails each request, but is ready for much
  longer than a node that is cut off in both directions.
- Its large messages get lost, as with a wrong MTU. The leader cannot see that, since the forwarded
  writes never reach its log. So this node notifies the leader.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_node.internal.network.breaks import BreakSeries

if TYPE_CHECKING:
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.options import Options
    from vaylix_node.internal.raft.status import DriverStatus


# A series of breaks ends after this time without one. The leader needs the reports of a majority,
# whose clients may send their large writes at different times.
_SERIES_PAUSE_MS: Final = 30_000


class LeaderLink:
    """Follows the links to the leader, if `is_serving`. Used on the loop's thread only."""

    def __init__(
        self, options: Options, driver: DriverStatus, peers: Peers, *, is_serving: bool
    ) -> None:
        self._options = options
        self._driver = driver
        self._peers = peers
        self._is_serving = is_serving
        self._linked_ms = 0.0
        # The term of the leader that is heard, and the breaks of the link to it.
        self._term = 0
        self._breaks: BreakSeries | None = None

    @property
    def is_lost(self) -> bool:
        """Whether requests need the link, and it has been missing for an election timeout."""
        return self._now_ms - self._linked_ms > self._options.election_max_ms

    @property
    def losing_term(self) -> int:
        """The term of the leader to which forwarded writes get lost; 0 if none do."""
        return self._term if self._breaks is not None and self._breaks.proves_loss else 0

    @property
    def _now_ms(self) -> float:
        return self._driver.tick_count * self._driver.tick_ms

    def tick(self) -> None:
        """Check the links. A silent leader does not count: the cluster may be electing."""
        driver, status, now_ms = self._driver, self._driver.raft, self._now_ms
        assert status is not None
        leader = status.leader_id if self._is_serving and not driver.is_leader else None
        if leader is None or status.contact_ticks >= driver.election_ticks_min:
            self._linked_ms, self._breaks = now_ms, None
            return
        if self._peers.has_links(leader):
            self._linked_ms = now_ms
        if self._breaks is None or self._term != status.term:
            self._term, self._breaks = status.term, BreakSeries(self._options, self._peers, leader)
        self._breaks.observe(now_ms)
        if 0 < self._breaks.last_ms < now_ms - _SERIES_PAUSE_MS:
            self._breaks = None
