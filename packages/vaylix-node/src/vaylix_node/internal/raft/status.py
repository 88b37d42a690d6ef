"""The state of a driver, which reports and monitors read."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from vaylix_node.internal.raft.backlog import Backlog
from vaylix_replication import Role

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.raft.clock import Times
    from vaylix_node.internal.raft.lead import Lead
    from vaylix_replication import AckProgress, RaftNode, Status


class DriverStatus:
    """Answers queries about a driver as of the moment of asking. Used on the loop's thread only.

    Only the driver changes the fields. `node`, `lead` and `backlog` are for the driver alone.
    """

    def __init__(self, times: Times, now: Callable[[], float]) -> None:
        self.node: RaftNode | None = None
        self.lead: Lead | None = None
        self.backlog = Backlog()
        # Empty before this node has joined.
        self.node_id = ""
        # This node has failed, has left its cluster or was closed.
        self.has_stopped = False
        # It has stopped because its log contradicts that of the leader.
        self.has_diverged = False
        # It applies nothing; see `Driver.pause`.
        self.is_paused = False
        # It is paused, and also stores and answers nothing.
        self.ignores_messages = False
        # A snapshot was installed during a pause, and its state is not loaded yet.
        self.is_state_outdated = False
        self.tick_count = 0
        self.tick_ms = times.tick_seconds * 1000
        # The minimum election timeout.
        self.election_ticks_min = times.election_ticks_min
        # Returns the time, in seconds, by which the age of a run is measured.
        self.now = now

    # The node

    @property
    def raft(self) -> Status | None:
        """The status of the Raft core, None before the node has joined a cluster.

        A node that has stopped is reported as a follower without a leader.
        """
        node = self.node
        if node is None:
            return None
        status = node.status()
        if self.has_stopped:
            status = msgspec.structs.replace(status, role=Role.FOLLOWER, leader_id=None, peers=())
        return status

    @property
    def is_running(self) -> bool:
        """Whether this node takes part in a cluster."""
        return self.node is not None and not self.has_stopped

    # Leadership

    @property
    def term(self) -> int:
        """The current term; 0 before this node has joined."""
        node = self.node
        return 0 if node is None else node.term

    @property
    def leader(self) -> tuple[str, str] | None:
        """Name and address of the leader, as far as it is known."""
        status = self.raft
        if status is None or status.leader_id is None:
            return None
        member = status.configuration.find(status.leader_id)
        return None if member is None else (member.node_id, member.address)

    @property
    def leader_id(self) -> str | None:
        """The name of the leader, as far as it is known; quicker than `leader`."""
        node = self.node
        return None if node is None or self.has_stopped else node.leader_id

    @property
    def is_leader(self) -> bool:
        """Whether this node leads; it accepts a batch unless `Driver.is_busy`."""
        return self.lead is not None

    @property
    def is_active_leader(self) -> bool:
        """Whether this node leads, and has committed an entry of its term: it may answer then."""
        lead = self.lead
        return lead is not None and lead.is_active

    def leads_in(self, term: int) -> bool:
        """Return whether this node leads, and does so in this term."""
        lead = self.lead
        return lead is not None and lead.term == term

    # The log

    @property
    def log_end(self) -> tuple[int, int]:
        """Term and index of the last entry; the greater of two pairs is that of the newer log."""
        node = self.node
        if node is None:
            return 0, 0
        index = node.next_index - 1
        return node.term_at(index) or 0, index

    @property
    def commit(self) -> int:
        """The commit index, which may be ahead of the applied state."""
        node = self.node
        return 0 if node is None else node.commit

    @property
    def logged_version(self) -> int:
        """The state machine version under which the next entry will be applied."""
        node = self.node
        return 0 if node is None else node.semantics_version

    @property
    def min_match_index(self) -> int:
        """Leader: the last entry that every member has; 0 on others, and while one is unknown."""
        status = self.raft
        if status is None or self.lead is None:
            return 0
        # A member that receives a snapshot continues after it.
        return min(
            (max(peer.match, peer.snapshot_index) for peer in status.peers), default=status.commit
        )

    @property
    def commit_latency_ms(self) -> int:
        """How long the batches of this node took to their commit, on average."""
        return self.backlog.latency_ms

    def ack_progress(self) -> AckProgress | None:
        """Return how much of the log each voter has; None before this node has joined."""
        node = self.node
        return None if node is None else node.ack_progress()
