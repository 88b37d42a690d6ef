"""What a program adds to a node: its state machine, its messages, and its rules for new nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_node.internal.raft.observer import Observer

if TYPE_CHECKING:
    from vaylix_node.internal.members.fence import Fence
    from vaylix_node.internal.members.state import ClusterState
    from vaylix_node.internal.network.wire import Hello


class Application(Observer):
    """The observer of a `Member`. No method is called before `Member.start`."""

    def on_message(self, sender: str, message: object) -> None:
        """Handle a message of a member, of one of the types in `Dialect.message_types`."""

    def on_authenticated(self, hello: Hello, *, dialed: bool) -> None:
        """Register a peer that has completed its handshake."""

    def on_fenced(self, fence: Fence) -> None:
        """Stop serving: another node has proven that this one is no member."""

    def on_unfenced(self, fence: Fence) -> None:
        """Serve again: this node was fenced while it was new, and has joined a cluster now."""

    def complete_state(self, state: ClusterState) -> ClusterState:
        """Return the first cluster state of this node, as it is to be stored."""
        return state

    def refuse_learner(self) -> str | None:
        """Return why this node cannot admit a read replica now; None if it can."""
        return None
