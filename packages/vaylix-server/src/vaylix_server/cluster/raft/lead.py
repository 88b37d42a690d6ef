"""What the driver does only while its node leads.

A leader may answer a read once a majority has confirmed that it still leads, so it shuts the read
gate, and one read index request confirms all reads of a loop iteration. A follower answers
immediately, from committed state that may be stale, unless the command is linearizable everywhere;
see `write.read_barrier`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication.errors import RefusedError
from vaylix_server.state.machine import SEMANTICS_VERSION
from vaylix_server.write.gather import Position

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_replication import RaftNode
    from vaylix_server.cluster.raft.clock import ClusterClock
    from vaylix_server.write.persist import ClusterPipeline

__all__ = ["Lead"]


class Lead:
    """One term as the leader, from the election until `end`. Used on the loop's thread only."""

    def __init__(
        self,
        node: RaftNode,
        pipeline: ClusterPipeline,
        clock: ClusterClock,
        *,
        on_elected: Callable[[], None],
    ) -> None:
        self._node = node
        self._pipeline = pipeline
        self._cluster_clock = clock
        self._on_elected = on_elected
        self.term = node.term
        # Whether it accepts writes.
        self.has_begun = False
        self.clock = clock.lead(node.term, node.time_ms)
        # Before its first message, from which the others take the time.
        node.advance_time(self.clock.now())
        pipeline.read_gate.close()

    @property
    def is_active(self) -> bool:
        """Whether an entry of this term is committed."""
        node = self._node
        return node.term_at(node.commit) == node.term

    def position(self) -> Position:
        """Return where the next batch goes."""
        node = self._node
        return Position(node.next_index, node.term, max(self.clock.now(), node.time_ms))

    def begin(self) -> None:
        """Log the state machine version, which a new log begins with and an upgrade raises."""
        node = self._node
        if self.has_begun and node.semantics_version == SEMANTICS_VERSION:
            return
        try:
            node.propose_semantics(SEMANTICS_VERSION)
        except RefusedError:
            # Not every member is known to support it, or nothing of this term is committed yet.
            if not node.semantics_version:
                return
        if not self.has_begun:
            self.has_begun = True
            self._on_elected()
            self._pipeline.resume()

    def end(self) -> None:
        """Refuse the reads that wait, and answer later ones as a follower."""
        self._cluster_clock.follow()
        self._pipeline.read_gate.open()
        self._pipeline.drop_reads()
