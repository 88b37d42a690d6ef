"""Keeps a node from serving as something that it is not: sends notices, and obeys them.

A node is fenced only on proof: by a notice, see `notices`, or by a member's word on an
authenticated stream. Each kind of notice counts on one kind of connection only. Otherwise an
unauthenticated client could take a node's answering hello, and get it signed by dialing with it.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.members.copies import AddressCheck
from vaylix_node.internal.members.fence import Fence, Reason
from vaylix_node.internal.members.notices import (
    Kind,
    derive_keys,
    is_proven,
    make_notice,
    notice_for_former_member,
)
from vaylix_node.internal.members.state import SECRET_BYTES, ClusterState, NewNode
from vaylix_node.internal.network.wire import StreamError
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.events import Events
    from vaylix_node.internal.members.credentials import Credentials
    from vaylix_node.internal.members.fence import FenceFile
    from vaylix_node.internal.members.state import StateStore
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.network.wire import Hello, Notice
    from vaylix_node.internal.raft.status import DriverStatus


_REASONS_OF_DIALED: Final = {
    Kind.REMOVED: Reason.REMOVED,
    Kind.RECOVERED: Reason.SUPERSEDED,
    Kind.COPIED: Reason.COPIED,
}


class IdentityGuard:
    """Decides whether this node may serve. Used on the loop's thread only.

    `on_fenced` takes the node out of its cluster; a stored fence is in `fence` from the start.
    Raises `DirectoryError` for a stored fence that cannot be read.
    """

    def __init__(
        self,
        *,
        store: StateStore,
        file: FenceFile,
        driver: DriverStatus,
        peers: Peers,
        credentials: Credentials,
        events: Events,
        on_fenced: Callable[[Fence], None],
    ) -> None:
        self._store = store
        self.file = file
        self._driver = driver
        self._peers = peers
        self._credentials = credentials
        self._events = events
        self._on_fenced = on_fenced
        self._address_check = AddressCheck(peers)
        self._is_started = False
        self.fence = file.read(store.own)
        self._is_fence_unwritten = False

    @property
    def may_move(self) -> bool:
        """Whether this node may ask for another address: a copy would displace the original."""
        return self.fence is None and not self._address_check.is_pending

    @property
    def is_checked(self) -> bool:
        """Whether this node has looked for another process with its directory, or need not."""
        state = self._store.state
        return self._address_check.has_tried or (state is not None and len(state.members) == 1)

    def start(self) -> None:
        """Admit peers from now on."""
        self._is_started = True

    def stop(self) -> None:
        """End the search for another process with this directory."""
        self._address_check.end()

    def tick(self) -> None:
        """Look for another process with this directory until a leader has reached this one."""
        if self._is_fence_unwritten and self.fence is not None:
            self._write_fence(self.fence)
        state = self._store.state
        if state is None:
            return
        # A sole member may be a recovered copy, whose old address is that of a production node.
        if self.fence is None and self._driver.leader is None and len(state.members) > 1:
            self._address_check.attempt(state.own_member)
        else:
            self._address_check.end()

    def lift_fence(self) -> Fence | None:
        """Return the fence of a new node, if it had one, and end it: the node is a member now."""
        lifted, self.fence = self.fence, None
        if lifted is not None:
            self.file.remove()
        return lifted

    def screen(self, hello: Hello, *, dialed: str | None) -> bytes | None:
        """Look at a hello before the handshake does; raises `StreamError` to refuse the peer.

        Returns a key that no node knows where the peer is only to see the hello of this node, and
        None where the handshake decides.
        """
        own = self._store.own
        if not self._is_started:
            raise StreamError(f"{own.node_id} is still starting")
        if isinstance(own, NewNode):
            return None
        if self.fence is not None:
            raise StreamError(f"{own.node_id} has stopped serving: {self.fence.reason}")
        if dialed is not None:
            # A probe of this node's own address must stop nothing there.
            if hello.node_id == dialed != own.node_id:
                self._refuse_second_cluster(own, hello)
            return None
        self._refuse_former_member(own, hello)
        if self._may_be_second_cluster and _is_of_namesake_cluster(own, hello):
            # The caller refuses that hello, with a notice if it knows the name.
            return secrets.token_bytes(SECRET_BYTES)
        return None

    def on_notice(self, notice: Notice, own_hello: Hello, *, dialed: str) -> None:
        """Stop serving if the node that was dialed proves that this one is no member."""
        state = self._store.state
        if state is None or dialed != notice.sender or notice.kind not in _REASONS_OF_DIALED:
            return
        kind = Kind(notice.kind)
        if kind is Kind.COPIED:
            # A node signs no hello of its own probes. At any other address the copy answers.
            probe = self._peers.probes.get(own_hello.nonce)
            if probe is None or probe.address != state.own_member.advertise_addr:
                return
        if is_proven(notice, derive_keys(state, kind, state.directory_id), own_hello):
            self.set_fence(_REASONS_OF_DIALED[kind], notice.sender)

    def on_caller_notice(self, notice: Notice, own_hello: Hello, peer: Hello, address: str) -> None:
        """Stop serving if a caller proves that another cluster has a member of this name.

        The proof may be a guess of the password, so it counts as a peer's login.
        """
        if notice.kind != Kind.NAME_TAKEN or not self._may_be_second_cluster:
            return
        if peer.cluster_id in {"", own_hello.cluster_id}:
            return
        if not self._credentials.accepts_configured_key(address):
            return
        keys = self._credentials.configured_key(), self._credentials.key_of_new_node(peer)
        is_correct = len(notice.codes) <= len(keys) and is_proven(notice, keys, own_hello)
        self._credentials.on_proof(peer, address, is_correct)
        if is_correct:
            is_new = self._store.state is None
            reason = Reason.DIRECTORY_LOST if is_new else Reason.SECOND_CLUSTER
            self.set_fence(reason, notice.sender)

    def set_fence(self, reason: Reason, witness: str) -> None:
        """Stop serving, also after a restart; the first reason stays."""
        if self.fence is not None:
            return
        self.fence = fence = Fence.of(self._store.own, reason, witness)
        self._address_check.end()
        self._on_fenced(fence)
        self._events.audit("node_fenced", {"reason": reason.value, "witness": witness})
        self._write_fence(fence)

    def _write_fence(self, fence: Fence) -> None:
        try:
            self.file.write(fence)
        except (OSError, StorageError) as error:
            if not self._is_fence_unwritten:
                self._events.warn(f"{self.file.path} cannot be written: {error}; do not restart")
            self._is_fence_unwritten = True
        else:
            self._is_fence_unwritten = False

    @property
    def _may_be_second_cluster(self) -> bool:
        """Whether this node is a cluster by itself that began empty, or is about to become one."""
        own = self._store.own
        if isinstance(own, NewNode):
            return own.initial_names == (own.node_id,)
        return own.began_empty and len(own.members) == 1

    def _refuse_second_cluster(self, state: ClusterState, hello: Hello) -> None:
        """Refuse what answers in the place of a member, if it is or would be a second cluster."""
        is_alone = hello.initial_members == (hello.node_id,)
        if state.find(hello.node_id) is None or state.has(hello):
            return
        if hello.cluster_name == state.cluster_name and (
            is_alone or _is_of_namesake_cluster(state, hello)
        ):
            what = "belongs to another cluster, and " if hello.cluster_id else ""
            # Its settings have the password with which this node was started, or the present one.
            keys = [self._credentials.configured_key()]
            with suppress(StreamError):
                keys.append(self._credentials.key_of_member(hello, self._credentials.salt))
            raise StreamError(
                f"{hello.node_id} {what}is known with another data directory; a node that has lost "
                "its own must be removed from the cluster and added again",
                notice=make_notice(Kind.NAME_TAKEN, state.node_id, keys, hello),
            )

    def _refuse_former_member(self, state: ClusterState, hello: Hello) -> None:
        """Refuse a caller that was a member once, or is a copy of this node."""
        if (hello.cluster_id, hello.directory_id) == (state.cluster_id, state.directory_id):
            keys = derive_keys(state, Kind.COPIED, state.directory_id)
            raise StreamError(
                f"it runs on a copy of the data directory of {state.node_id}",
                notice=make_notice(Kind.COPIED, state.node_id, keys, hello),
            )
        notice = notice_for_former_member(state, hello)
        if notice is not None and notice.kind == Kind.REMOVED:
            raise StreamError(f"{hello.node_id} was removed from the cluster", notice=notice)
        if notice is not None:
            raise StreamError(
                f"{hello.node_id} belongs to another cluster than {state.node_id}: the one that "
                "the recovery has replaced",
                notice=notice,
            )


def _is_of_namesake_cluster(state: ClusterState, hello: Hello) -> bool:
    """Return whether a peer is a member of another cluster that has the name of this one."""
    is_other = hello.cluster_id not in {"", state.cluster_id}
    return is_other and hello.cluster_name == state.cluster_name
