"""Bootstrap: how a new node gets its first cluster state. There are three ways.

initial member  The settings name all of them. The *coordinator*, whose name sorts first, dials
                the others. Once each has authenticated as a new node with the same settings, it
                dials all again. If they are still new, it stores the members with the ids of their
                directories, and sends that to the others. Each of those passes it on to the rest.
join            The node waits. The leader logs it as a member, dials it and sends the state.
read replica    The node dials its upstream and asks to be added as a learner. The rest is as with
                a join.

An empty node that is the only initial member listens for a while first. It may be the first node of
a grown cluster that has lost its directory; then the members dial it and say so, see `identity`.

The log of a node that is added later begins without members. replication.md says why these rules
let any majority go on, and admit no second cluster.

The application checks the node's own directory, `handshake.authorize` the other nodes, and
`join_cluster` the state that the node is sent.
"""

from __future__ import annotations

import asyncio
import secrets
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_node.internal.members.state import (
    SECRET_BYTES,
    STATE_NAME,
    ClusterState,
    NewNode,
    StoredMember,
    new_cluster_id,
)
from vaylix_node.internal.network.wire import AddLearner, StreamError
from vaylix_storage import Batch, BatchKind, HardState
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from vaylix_node.internal.members.state import StateStore
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.network.wire import Hello, InitialState
    from vaylix_node.internal.options import Options
    from vaylix_replication import Configuration
    from vaylix_storage import SnapshotMeta
    from vaylix_storage.backend import GroupLogPort, Storage


# How long an empty node listens before it bootstraps alone; less with a shorter election timeout.
LISTEN_SECONDS_MAX: Final = 3.0


def create_cluster(own: NewNode, directory_ids: Mapping[str, str]) -> ClusterState:
    """Return the state of a new cluster, given the directory of every initial member."""
    assert own.is_coordinator
    assert directory_ids.keys() >= own.initial_members.keys()
    return ClusterState(
        cluster_name=own.cluster_name,
        cluster_id=new_cluster_id(own.cluster_name),
        secret=secrets.token_bytes(SECRET_BYTES),
        node_id=own.node_id,
        members=tuple(
            StoredMember(name, own.initial_members[name], directory_ids[name])
            for name in own.initial_names
        ),
        awaited=tuple(name for name in own.initial_names if name != own.node_id),
    )


def join_cluster(own: NewNode, received: InitialState) -> ClusterState:
    """Return the state that a member has sent; raises `StreamError` if it is not for this node."""
    state = ClusterState(
        cluster_name=received.cluster_name,
        cluster_id=received.cluster_id,
        secret=received.secret,
        node_id=own.node_id,
        members=tuple(StoredMember(*member) for member in received.members),
        initial_members=None if received.begins_log else (),
        awaited=received.awaited,
    )
    member = state.find(own.node_id)
    if member is None or member.directory_id != own.directory_id:
        raise StreamError(f"{own.node_id} with this directory is not in the cluster")
    return state


def log_members(log: GroupLogPort, snapshot: SnapshotMeta | None, members: Configuration) -> None:
    """Append a configuration with these members, which overrides all earlier ones.

    Only for a log that no other node continues.
    """
    time_ms, term = (0, 0) if snapshot is None else (snapshot.timestamp_ms, snapshot.term)
    if log.last_index > (0 if snapshot is None else snapshot.index):
        (last,) = log.read(log.last_index)
        time_ms, term = last.timestamp_ms, last.term
    hard_state = log.hard_state
    term = 1 + max(hard_state.term, term)
    batch = Batch.create(
        first_index=log.last_index + 1,
        count=1,
        term=term,
        kind=BatchKind.CONFIGURATION,
        timestamp_ms=time_ms,
        payload=members.encode(),
    )
    log.append((batch,), HardState(term=term, vote=b"", commit=hard_state.commit))
    log.sync()


class Bootstrap:
    """Takes a new node to its first cluster state. Used on the loop's thread only.

    `complete_state` may add to the state before it is stored.
    `on_done` is called once, when the state is durable.
    """

    def __init__(
        self,
        options: Options,
        *,
        storage: Storage,
        store: StateStore,
        peers: Peers,
        complete_state: Callable[[ClusterState], ClusterState],
        inform: Callable[[str], None],
        on_done: Callable[[ClusterState], None],
    ) -> None:
        self._upstream = options.upstream
        self._address = options.own_address
        self._terms = options.terms
        self._storage = storage
        self._store = store
        self._peers = peers
        self._complete_state = complete_state
        self._inform = inform
        self._on_done = on_done
        election_seconds = options.election_max_ms / 1000
        self._listen_seconds = min(election_seconds, LISTEN_SECONDS_MAX)
        self._timer: asyncio.TimerHandle | None = None
        # Of the initial members that have authenticated, by name.
        self._directory_ids = {store.node_id: store.own.directory_id}
        # Those that have authenticated again since all were known; None before that round.
        self._confirmed: set[str] | None = None

    def start(self, own: NewNode) -> None:
        """Dial the nodes that this one needs, or wait to be dialed."""
        if self._upstream is not None:
            self._inform(f"asking {self._upstream} to add this node as a read replica")
            self._peers.set_members({"": self._upstream})
        elif not own.initial_members:
            self._inform(f"waiting until {self._terms.join} {own.node_id} is called at a leader")
        elif self._has_all(own) and self._storage.log.last_index:
            self._create(own)
        elif self._has_all(own):
            seconds = self._listen_seconds
            self._inform(f"bootstrap: listening for {seconds:g} s for a cluster that has this node")
            self._timer = asyncio.get_running_loop().call_later(seconds, self._create_alone, own)
        else:
            names = ", ".join(own.initial_names)
            self._inform(
                f"bootstrap: waiting for all initial members of the cluster: {names}; if they form "
                f"one already, add this node with {self._terms.join}"
            )
            if own.is_coordinator:
                others = own.initial_names[1:]
                self._peers.set_members({name: own.initial_members[name] for name in others})

    def stop(self) -> None:
        """Do not bootstrap alone any more."""
        if self._timer is not None:
            self._timer.cancel()

    def on_authenticated(self, own: NewNode, hello: Hello, *, dialed: bool) -> AddLearner | None:
        """Register an authenticated peer; return the first message for it."""
        if hello.cluster_id and dialed:
            return AddLearner(own.node_id, self._address, own.directory_id)
        if hello.cluster_id or not own.is_coordinator:
            return None
        if self._directory_ids.get(hello.node_id) != hello.directory_id:
            self._directory_ids[hello.node_id] = hello.directory_id
            self._confirmed = None
            if self._has_all(own):
                # After this handshake, which would otherwise count as failed and delay the next.
                asyncio.get_running_loop().call_soon(self._dial_again, own)
        elif dialed and self._confirmed is not None:
            self._confirmed.add(hello.node_id)
            if self._confirmed >= own.initial_members.keys():
                self._create(own)
        return None

    def accept(self, received: InitialState) -> None:
        """Join the cluster whose state a member has sent; raises `StreamError`."""
        own = self._store.own
        if isinstance(own, ClusterState):
            raise StreamError(f"{own.node_id} is in a cluster already")
        self._finish(join_cluster(own, received))

    def _has_all(self, own: NewNode) -> bool:
        return self._directory_ids.keys() >= own.initial_members.keys()

    def _dial_again(self, own: NewNode) -> None:
        """Begin new handshakes: a node may have joined another cluster since its last one."""
        self._confirmed = {own.node_id}
        for name in own.initial_members:
            self._peers.restart(name)

    def _create_alone(self, own: NewNode) -> None:
        state = create_cluster(own, self._directory_ids)
        try:
            self._finish(msgspec.structs.replace(state, began_empty=True))
        except (OSError, StorageError) as error:
            if self._store.state is not None:
                raise
            self._inform(f"bootstrap: {STATE_NAME} cannot be written: {error}; trying again")
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(LISTEN_SECONDS_MAX, self._create_alone, own)

    def _create(self, own: NewNode) -> None:
        state, storage = create_cluster(own, self._directory_ids), self._storage
        if storage.log.last_index:
            # The data may come from another cluster, whose members the log still names.
            assert storage.group_log is not None
            log_members(storage.group_log, storage.snapshots.current, state.configuration)
        self._finish(state)

    def _finish(self, state: ClusterState) -> None:
        self.stop()
        state = self._complete_state(state)
        self._store.create(state)
        names = ", ".join(member.node_id for member in state.members)
        self._inform(f"the cluster {state.cluster_name!r} is formed: {names}")
        # The hello of this node has changed.
        self._peers.reconnect()
        self._on_done(state)
