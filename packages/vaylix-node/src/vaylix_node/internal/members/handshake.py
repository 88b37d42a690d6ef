"""Which peers this node accepts, and with which key they must authenticate.

Members authenticate with the secret of their cluster. A new node does not have it yet, and uses
a password; see `credentials`. A known name with another data directory is
refused until it is removed from the cluster and added again. A node that is older than the release
before this one is refused, too.

A member that was offline may not know the current leader. So it accepts a *guest*: any node that
knows the secret and has a newer log. A guest may lead it and ask for its vote, but its replies
never count: under a known name it may be a replacement that lacks acknowledged entries.
"""

from __future__ import annotations

import hmac
import re
import secrets
from enum import Enum, auto
from typing import TYPE_CHECKING

from vaylix_node.internal.members.state import ClusterState
from vaylix_node.internal.network.wire import (
    NONCE_BYTES,
    SECRET_ID_BYTES,
    Hello,
    StreamError,
    other_directory_reason,
)

if TYPE_CHECKING:
    from vaylix_node.internal.members.credentials import Credentials
    from vaylix_node.internal.members.state import NewNode, StateStore
    from vaylix_node.internal.options import Options, Terms
    from vaylix_node.internal.raft.driver import Driver


class Key(Enum):
    """The key with which two nodes authenticate each other."""

    # The random secret of their cluster.
    SECRET = auto()
    # A user and a password, while one of them is new.
    CREDENTIALS = auto()


class PeerHandshake:
    """This node's side of every handshake: its hello, and the keys."""

    def __init__(
        self, options: Options, store: StateStore, driver: Driver, credentials: Credentials
    ) -> None:
        self._options = options
        self._store = store
        self._driver = driver
        self._credentials = credentials

    def hello(self) -> Hello:
        """Return the hello of this node, with a new nonce."""
        own = self._store.own
        member = own.find(own.node_id) if isinstance(own, ClusterState) else None
        return Hello(
            accepts_lock_waiters=True,
            program=self._options.program,
            semantics_version=self._options.semantics_version,
            node_id=own.node_id,
            directory_id=own.directory_id,
            cluster_name=own.cluster_name,
            cluster_id=own.cluster_id if isinstance(own, ClusterState) else "",
            initial_members=() if isinstance(own, ClusterState) else own.initial_names,
            wall_ms=self._driver.clock.own_ms(),
            nonce=secrets.token_bytes(NONCE_BYTES),
            address="" if member is None else member.advertise_addr,
            log_end=self._driver.status.log_end,
            secret_ids=tuple(map(secret_id, own.secrets)) if isinstance(own, ClusterState) else (),
            password_salt=self._credentials.salt if isinstance(own, ClusterState) else b"",
            heard=self._driver.clock.heard,
        )

    def key_for(
        self, hello: Hello, *, dialed: str | None, invited: str | None, sent: Hello
    ) -> bytes:
        """Return the key that a peer must know; raises `StreamError` to refuse it.

        `invited` is the name of the node that an operator is adding, if any. `sent` is the hello
        of this node, by which the peer chooses the same key.
        """
        _require_recent(hello, sent.node_id, self._options)
        own, is_ahead = self._store.own, hello.log_end > self._driver.status.log_end
        if invited is not None and dialed == invited:
            assert isinstance(own, ClusterState)
            authorize_invited(own, hello, invited, self._options.terms)
        elif authorize(own, hello, self._options, dialed=dialed, is_ahead=is_ahead) is Key.SECRET:
            assert isinstance(own, ClusterState)
            return shared_secret(own, hello, sent, dials=dialed is not None)
        if isinstance(own, ClusterState):
            return self._credentials.key_of_member(hello, sent.password_salt)
        return self._credentials.key_of_new_node(hello)


def _require_recent(hello: Hello, own_name: str, options: Options) -> None:
    """Refuse an older release. Its state machine version may be the same, so its name decides."""
    release = tuple(map(int, re.findall(r"[0-9]+", hello.program)[:2]))
    if release < options.oldest_release:
        major, minor = options.oldest_release
        raise StreamError(
            f"{hello.node_id} runs {hello.program}, and {own_name} shares a cluster only with "
            f"{major}.{minor} or newer; upgrade it, and stop all nodes first if their cluster "
            "runs that release"
        )


def secret_id(secret: bytes) -> bytes:
    """Return a name for a secret that reveals nothing about it."""
    return hmac.digest(secret, b"vaylix secret id", "sha256")[:SECRET_ID_BYTES]


def shared_secret(state: ClusterState, hello: Hello, sent: Hello, *, dials: bool) -> bytes:
    """Return the secret that two members use; raises `StreamError` if they share no valid one."""
    valid = {secret_id(secret): secret for secret in state.secrets}
    dialer, acceptor = (sent, hello) if dials else (hello, sent)
    chosen = next((one for one in dialer.secret_ids if one in acceptor.secret_ids), b"")
    if chosen not in valid:
        raise StreamError(
            f"{hello.node_id} and {state.node_id} share no valid cluster secret. That passes while "
            "a new member catches up; a node with a directory from before the last change of the "
            "secret must be removed from the cluster and added again, with an empty one"
        )
    return valid[chosen]


def authorize(
    own: NewNode | ClusterState,
    hello: Hello,
    options: Options,
    *,
    dialed: str | None,
    is_ahead: bool = False,
) -> Key:
    """Return the key with which a peer must authenticate; raises `StreamError` to refuse it.

    `dialed` is the name of the node that was dialed, "" where any member of a cluster will do, and
    None for an incoming connection. `is_ahead` says that its log is newer than that of this node.
    """
    if dialed and hello.node_id != dialed:
        raise StreamError(f"{hello.node_id} answers at the address of {dialed}")
    if hello.node_id == own.node_id:
        raise StreamError(f"{hello.node_id} is the name of both nodes")
    if isinstance(own, ClusterState):
        is_guest = is_ahead and hello.cluster_id == own.cluster_id
        return Key.SECRET if is_guest else _authorize_as_member(own, hello, dialed)
    return _authorize_as_new_node(own, hello, options, dialed)


def authorize_invited(state: ClusterState, hello: Hello, name: str, terms: Terms) -> None:
    """Raise `StreamError` unless the node that an operator has named can be added."""
    if hello.node_id != name:
        raise StreamError(f"{hello.node_id} answers there, not {name}")
    if hello.cluster_id == state.cluster_id:
        raise StreamError(f"{name} was a member before; give it an empty directory")
    if hello.cluster_id:
        raise StreamError(f"{name} belongs to another cluster")
    if hello.cluster_name != state.cluster_name:
        raise StreamError(
            f"{terms.cluster_name} is {hello.cluster_name!r} there and {state.cluster_name!r} here"
        )
    # An initial member that has lost its directory comes back with the settings of its first start.
    if hello.initial_members and not any(map(state.find, hello.initial_members)):
        names = ", ".join(hello.initial_members)
        raise StreamError(f"{name} waits for {names} to bootstrap another cluster")


def _authorize_as_new_node(own: NewNode, hello: Hello, options: Options, dialed: str | None) -> Key:
    if hello.cluster_name != own.cluster_name:
        raise StreamError(
            f"{options.terms.cluster_name} is {own.cluster_name!r} on {own.node_id} and "
            f"{hello.cluster_name!r} on {hello.node_id}"
        )
    if hello.cluster_id:
        if dialed:
            raise StreamError(f"{hello.node_id} is in a cluster already")
        return Key.CREDENTIALS
    if dialed == "":
        raise StreamError(f"{hello.node_id} belongs to no cluster yet")
    if hello.semantics_version != options.semantics_version:
        raise StreamError(
            f"bootstrap needs nodes of one version; {hello.node_id} has {hello.program}"
        )
    if set(hello.initial_members) != set(own.initial_members):
        raise StreamError(
            f"{options.terms.peers} names {', '.join(own.initial_names)} on {own.node_id} and "
            f"{', '.join(hello.initial_members)} on {hello.node_id}"
        )
    return Key.CREDENTIALS


def _authorize_as_member(state: ClusterState, hello: Hello, dialed: str | None) -> Key:
    if hello.cluster_id and hello.cluster_id != state.cluster_id:
        raise StreamError(f"{hello.node_id} belongs to another cluster than {state.node_id}")
    member = state.find(hello.node_id)
    may_be_replica = member is None or not (member.voter or state.has(hello))
    if may_be_replica and not hello.cluster_id and dialed is None and not hello.initial_members:
        # It wants to become a read replica, or to be one again after losing its directory.
        return Key.CREDENTIALS
    if member is None:
        raise StreamError(f"{hello.node_id} is not a member of the cluster {state.cluster_name!r}")
    if member.directory_id != hello.directory_id:
        raise StreamError(other_directory_reason(hello.node_id))
    if hello.cluster_id:
        return Key.SECRET
    if dialed is None or hello.node_id not in state.awaited:
        raise StreamError(f"{state.node_id} is in a cluster already")
    return Key.CREDENTIALS
