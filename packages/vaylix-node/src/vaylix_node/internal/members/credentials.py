"""Who may join: the key with which a new node and its cluster authenticate each other."""

from __future__ import annotations

from hashlib import scrypt
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_node.internal.network.wire import Hello


class Credentials:
    """A user and a password that all nodes are configured with.

    A subclass may follow a password that changes, and lock out addresses that guess it.
    """

    def __init__(self, user: str, password: bytes) -> None:
        self._label = key_label(user)
        self._secret = password
        self._configured_key = b""

    @property
    def salt(self) -> bytes:
        """What a member sends in its hello; empty where the configured credentials count."""
        return b""

    def configured_key(self) -> bytes:
        """Return the key of the settings. The first call is slow, and may be in a thread."""
        if not self._configured_key:
            # Slow on purpose: an eavesdropper with a proof can guess passwords offline.
            self._configured_key = scrypt(self._secret, salt=self._label, n=2**14, r=8, p=1)
        return self._configured_key

    def accepts_configured_key(self, address: str) -> bool:
        """Return whether a proof with `configured_key` counts when it comes from an address."""
        del address
        return True

    def key_of_new_node(self, peer: Hello) -> bytes:
        """Return the key that this node, which is new, shares with a peer."""
        del peer
        return self.configured_key()

    def key_of_member(self, peer: Hello, sent_salt: bytes) -> bytes:
        """Return the key that a new node must know; raises `StreamError` if there is none."""
        del peer, sent_salt
        return self.configured_key()

    def on_proof(self, hello: Hello, address: str, is_correct: bool) -> None:  # noqa: FBT001
        """Record the proof of a node that has dialed; raises `StreamError` to refuse that node."""


def key_label(user: str) -> bytes:
    """Return what binds a key to a user."""
    return b"vaylix peer " + user.encode()
