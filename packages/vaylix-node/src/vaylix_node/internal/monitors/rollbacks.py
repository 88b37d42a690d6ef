"""Members whose disk was put back to an earlier state, such as a snapshot of its volume.

The core repairs such a member, or stops one whose history has diverged. This module tells the
operator: a member that forgets what it has acknowledged can cost committed writes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_node.internal.events import Events
    from vaylix_replication import Status


_PROBLEM: Final = "log_rolled_back"


class RollbackWatch:
    """Logs each rollback once on the leader, and degrades the member until it is repaired."""

    def __init__(self, events: Events) -> None:
        self._events = events
        # What was logged about the present peers.
        self._lost: dict[str, int] = {}
        self._diverged: set[str] = set()

    def tick(self, status: Status) -> None:
        """Report what the core has found since the last call."""
        for peer in status.peers:
            if peer.lost_index and peer.lost_index != self._lost.get(peer.node_id):
                self._events.warn(
                    f"{peer.node_id} has less than it had acknowledged, which was the log up to "
                    f"entry {peer.lost_index}: its data directory was put back to an earlier "
                    f"state, or its disk loses synced writes; it is sent what it lacks"
                )
        self._lost = {peer.node_id: peer.lost_index for peer in status.peers}
        self._diverged.intersection_update(self._lost)
        if status.lost_index:
            self._events.report(
                _PROBLEM,
                f"this node had acknowledged entry {status.lost_index} and no longer has it; the "
                "leader sends it again",
                stops_service=True,
            )
        else:
            self.end()

    def end(self) -> None:
        """Report no longer that this node waits for its repair."""
        self._events.resolve(_PROBLEM)

    def note_diverged(self, node_id: str) -> None:
        """Log that a member has committed entries which this leader lacks."""
        if node_id not in self._diverged:
            self._diverged.add(node_id)
            self._events.warn(
                f"{node_id} has committed entries that this leader lacks: the histories have "
                f"diverged; keep the data directory of {node_id}, which may hold the only copy"
            )
