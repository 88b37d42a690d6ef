"""Tells the other members what the clocks of this node say, and records what theirs say.

`raft.clock` says what that is for.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_node.internal.network.wire import ClockReading

if TYPE_CHECKING:
    from vaylix_node.internal.members.state import StateStore
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.network.wire import Hello
    from vaylix_node.internal.raft.clock import ClusterClock


class ClockExchange:
    """Keeps the clock of this node informed. Used on the loop's thread only."""

    def __init__(self, store: StateStore, clock: ClusterClock, peers: Peers) -> None:
        self._store = store
        self._clock = clock
        self._peers = peers
        self._recipients: set[str] = set()

    def on_authenticated(self, hello: Hello, *, dialed: bool) -> None:
        """Record the clocks in the hello of a peer."""
        state = self._store.state
        is_same_cluster = state is not None and hello.cluster_id == state.cluster_id
        heard = hello.heard if is_same_cluster else None
        self.receive(hello.node_id, ClockReading(hello.wall_ms, heard))
        if dialed:
            self._recipients.add(hello.node_id)

    def receive(self, sender: str, reading: ClockReading) -> None:
        """Record the clocks of a member."""
        self._clock.observe(sender, reading.wall_ms)
        if reading.heard is not None:
            self._clock.hear(*reading.heard)

    def tick(self) -> None:
        """Send a reading to the members, and forget the nodes that are none."""
        state = self._store.state
        if state is None:
            return
        members = {member.node_id for member in state.members}
        self._clock.retain(members)
        # A node that is about to join is dialed before it is a member.
        self._recipients &= members | self._peers.addresses.keys()
        reading = ClockReading(self._clock.own_ms(), self._clock.heard)
        for name in self._recipients & members:
            self._peers.request(name, reading)
