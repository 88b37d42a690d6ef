"""A serving follower that hears its leader and cannot send to it, as behind a one-way firewall.

Such a node fails each request, but starts no election and keeps the name of its leader. So it is
ready for much longer than a node that is cut off in both directions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.raft.status import DriverStatus
    from vaylix_server.settings import Settings


class LeaderLink:
    """Finds out whether this node can send to its leader. Used on the loop's thread only."""

    def __init__(self, settings: Settings, driver: DriverStatus, peers: Peers) -> None:
        self._is_needed = settings.follower_mode == "serve"
        self._timeout_ms = settings.replication_election_timeout_max_ms
        self._driver = driver
        self._peers = peers
        self._linked_tick = 0

    @property
    def is_lost(self) -> bool:
        """Whether requests need the link, and it has been missing for an election timeout."""
        driver = self._driver
        return (driver.tick_count - self._linked_tick) * driver.tick_ms > self._timeout_ms

    def tick(self) -> None:
        """Look at the links. A silent leader does not count: the cluster may be electing."""
        driver, status = self._driver, self._driver.raft
        assert status is not None
        leader = None if driver.is_leader or not self._is_needed else status.leader_id
        is_heard = status.contact_ticks < driver.election_ticks_min
        if leader is None or not is_heard or self._peers.has_links(leader):
            self._linked_tick = driver.tick_count
