"""What the driver keeps only while its node leads."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from vaylix_replication.errors import RefusedError

if TYPE_CHECKING:
    from vaylix_node.internal.raft.clock import ClusterClock
    from vaylix_replication import RaftNode


class Lead:
    """One term as the leader. Used on the loop's thread only."""

    def __init__(self, node: RaftNode, clock: ClusterClock, target: int, oldest: int) -> None:
        self._node = node
        # The state machine version to activate, and the lowest one under which to accept writes.
        self._target, self._oldest = target, oldest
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
        if self.has_begun and node.semantics_version >= self._target:
            return False
        for version in (self._target, self._oldest):
            # Not every member is known to support it, or nothing of this term is committed yet.
            with suppress(RefusedError):
                node.propose_semantics(version)
        if node.semantics_version < self._oldest:
            return False
        had_begun, self.has_begun = self.has_begun, True
        return not had_begun
