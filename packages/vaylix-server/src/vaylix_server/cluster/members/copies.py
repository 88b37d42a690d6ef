"""Recognises a copy of a member's data directory, which would vote and answer in its name.

At a start, its flags give it away: they name another node. A copy with the flags of the original
hears from no leader, since the members dial the original. So a node without a leader dials its own
address: if another process answers there with the same directory, and proves it, this is the copy.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, cast

from vaylix_server.cluster.members.state import startup_error
from vaylix_server.cluster.network.links import Link
from vaylix_server.cluster.network.wire import StreamError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.cluster.members.state import ClusterState
    from vaylix_server.cluster.network.handler import PeerHandler
    from vaylix_server.cluster.network.peers import Peers
    from vaylix_server.cluster.network.wire import Hello, Notice
    from vaylix_server.errors import StartupError
    from vaylix_server.settings import Settings
    from vaylix_storage.backend import Storage

__all__ = ["AddressProbe", "check_name", "refuse_data"]

_ADD_EMPTY: Final = (
    "to add a node to a cluster, give it an empty directory: the leader sends it the data"
)


def check_name(stored: ClusterState, settings: Settings) -> None:
    """Raise `StartupError` if the flags describe another node than the directory does.

    Another name at the member's own address is ignored, like the other flags of the first start.
    """
    name, own = settings.node_id, stored.find(stored.node_id)
    assert own is not None
    if name is None or name == own.node_id:
        return
    address = settings.initial_members.get(name, settings.replication_advertise_addr)
    if address != own.advertise_addr:
        raise startup_error(
            f"--node-id is {name}, but {settings.data_dir} is the directory of the member "
            f"{own.node_id} of the cluster {stored.cluster_name!r}, or a copy of it",
            f"{_ADD_EMPTY}; if this is {own.node_id} itself, start it with --node-id {own.node_id}",
        )


def refuse_data(settings: Settings, storage: Storage) -> StartupError:
    """Return the error for a new node that has data, but is to join others."""
    rule = "but a node must be empty to bootstrap a cluster with others or to join one"
    if _last_term(storage):
        return startup_error(
            f"{settings.data_dir} holds data from a member of a cluster, as a copy of its "
            f"directory does, {rule}",
            _ADD_EMPTY,
        )
    return startup_error(
        f"{settings.data_dir} holds the data of a standalone server, {rule}",
        f"{_ADD_EMPTY}; if there is no cluster yet, start this one with --replication-role leader "
        "and without --cluster-peers, and let new nodes join it",
    )


def _last_term(storage: Storage) -> int:
    """Return the term of the last entry: 0 unless an elected leader has written to this log."""
    log, snapshot = storage.log, storage.snapshots.current
    terms = [batch.term for batch in log.read(log.last_index)] if log.last_index else []
    return max([0 if snapshot is None else snapshot.term, *terms])


class AddressProbe:
    """Dials the address of this node, until `end`; it logs nothing and completes no handshake.

    It is the owner and the handler of its one link. Used on the loop's thread only.
    """

    def __init__(
        self, peers: Peers, hello: Callable[[], Hello], on_notice: Callable[[Notice, Hello], None]
    ) -> None:
        self.dial = peers.dial
        self.fallbacks: Callable[[str], tuple[str, ...]] = lambda _name: ()
        self.opened_count = self.reconnect_count = 0
        self._make_hello = hello
        self._on_notice = on_notice
        self._link: Link | None = None
        self._nonce = b""
        self._has_ended = False

    def begin(self, name: str, address: str) -> None:
        """Dial, unless that has begun or ended already."""
        if self._link is None and not self._has_ended:
            self._link = Link(self, name, address, is_quiet=True)

    def recognize(self, hello: Hello) -> bool:
        """Return whether a caller is this probe; then this node is the one at its address."""
        if hello.nonce != self._nonce:
            return False
        self.end()
        return True

    def end(self) -> None:
        """Stop for good."""
        self._has_ended = True
        if self._link is not None:
            self._link.close()

    async def close(self) -> None:
        """Stop, and return when the connection is closed."""
        self.end()
        if self._link is not None:
            await asyncio.gather(self._link.task, return_exceptions=True)

    # For the link.

    @property
    def handler(self) -> PeerHandler:
        """Itself; without a handshake the link needs only the methods below."""
        return cast("PeerHandler", self)

    def warn(self, line: str) -> None:
        """Log nothing: a node need not be able to reach its own address."""

    def on_refused(self, name: str) -> None:
        """Do nothing: the link tries again."""

    def hello(self) -> Hello:
        """Return the hello of this node, and remember it."""
        hello = self._make_hello()
        self._nonce = hello.nonce
        return hello

    def authorize(self, hello: Hello, *, dialed: str | None, sent: Hello) -> bytes:
        """Refuse whatever else answers."""
        del sent
        self.end()
        raise StreamError(f"{hello.node_id} answers at the address of {dialed}")

    def on_notice(self, notice: Notice, own_hello: Hello, *, dialed: str | None) -> None:
        """Pass on the answer to the current hello: this node signs any other of its own."""
        if dialed == notice.sender and own_hello.nonce == self._nonce:
            self._on_notice(notice, own_hello)
