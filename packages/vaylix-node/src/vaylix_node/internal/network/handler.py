"""What the links and streams of a node need of that node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from vaylix_node.internal.network.wire import (
        AddLearner,
        Control,
        Hello,
        InitialState,
        Notice,
    )
    from vaylix_replication import Message


class PeerHandler(Protocol):
    """Decides on handshakes, and gets what peers send. Called on the loop's thread."""

    def hello(self) -> Hello:
        """Return the hello of this node, with a new nonce."""

    def authorize(self, hello: Hello, *, dialed: str | None, sent: Hello) -> bytes:
        """Return the key that the other node must know; raises `StreamError` to refuse it.

        `sent` is the hello of this node on that connection.
        """

    def on_authenticated(self, hello: Hello, *, dialed: bool) -> InitialState | AddLearner | None:
        """Register an authenticated peer; return the first message for it."""

    def on_notice(self, notice: Notice, own_hello: Hello, *, dialed: str) -> None:
        """Verify and obey a notice with which a dialed peer has refused a hello of this node."""

    def on_caller_notice(self, notice: Notice, own_hello: Hello, peer: Hello, address: str) -> None:
        """Do the same for the notice of a peer that has dialed from this address."""

    def on_caller_refusal(self, reason: str) -> None:
        """Note why a peer that has dialed refuses this node; the peer may be unauthenticated."""

    def accept_state(self, received: InitialState) -> None:
        """Join the cluster whose state a member has sent; raises `StreamError`."""

    def receive(self, hello: Hello, messages: list[Message]) -> None:
        """Handle Raft messages; raises `StreamError` if the sender was removed."""

    def receive_request(self, hello: Hello, request: Control) -> None:
        """Do the same for any other message of a node of the cluster."""

    def add_learner(self, hello: Hello, request: AddLearner) -> str:
        """Add a new node as a read replica; return the outcome, for its log."""
