"""What the driver keeps only while its node leads."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication.errors import RefusedError

if TYPE_CHECKING:
    from vaylix_node.internal.raft.clock import ClusterClock
    from vaylix_replication import RaftNode


class Lead:
    """One term as the leader. Used on the loop's thread only."""

    def __init__(self, node: RaftNode, clock: ClusterClock, semantics_version: int) -> None:
        self._node = node
        self._semantics_version = semantics_version
        self.term = node.term
        # Whether it accepts writes.
        self.has_begun = False
        self.clock = clock.lead(node.term, node.time_ms)
        # Before its first message, from which the others take the time.
        node.advance_time(self.clock.now())

    @property
    def is_active(self) -> bool:
        """Whether an entry of this term is committed."""
        node = self._node
        return node.term_at(node.commit) == node.term

    def begin(self) -> bool:
        """Log the state machine version, which a new log begins with and an upgrade raises.

        Return True once: when this leader begins to accept writes.
        """
        node = self._node
        if self.has_begun and node.semantics_version >= self._semantics_version:
            return False
        try:
            node.propose_semantics(self._semantics_version)
        except RefusedError:
            # Not every member is known to support it, or nothing of this term is committed yet.
            if not node.semantics_version:
                return False
        had_begun, self.has_begun = self.has_begun, True
        return not had_begun
