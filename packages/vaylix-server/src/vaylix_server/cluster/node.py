"""A server as a node of a cluster: starts and stops its parts, and routes events to them.

    no cluster-state.json   bootstrap runs; writes are refused
    cluster-state.json      the Raft driver runs

The decisions are made in `members`. A new request between members is a struct in `network.wire`
and a case in `ClusterNode._handle_request`.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, assert_never

from vaylix_replication.messages import Append, Heartbeat, InstallSnapshot, PreVote, Vote
from vaylix_server.access import ReconcileAdmin
from vaylix_server.cluster.forwarding.admission import LeaderAdmission
from vaylix_server.cluster.forwarding.wiring import Forwarding
from vaylix_server.cluster.members.addresses import Addresses
from vaylix_server.cluster.members.administrator import Administrator
from vaylix_server.cluster.members.admission import Admission
from vaylix_server.cluster.members.bootstrap import Bootstrap
from vaylix_server.cluster.members.clocks import ClockExchange
from vaylix_server.cluster.members.credentials import Credentials
from vaylix_server.cluster.members.fence import Reason
from vaylix_server.cluster.members.handshake import Handshake
from vaylix_server.cluster.members.identity import IdentityGuard
from vaylix_server.cluster.members.joins import Joins
from vaylix_server.cluster.members.leadership import Leadership
from vaylix_server.cluster.members.membership import Membership
from vaylix_server.cluster.members.secret import SecretKeeper
from vaylix_server.cluster.members.state import NewNode
from vaylix_server.cluster.monitors.catch_up import CatchUp
from vaylix_server.cluster.monitors.election_log import ElectionLog
from vaylix_server.cluster.monitors.voters import VoterWatch
from vaylix_server.cluster.network.peers import Peers
from vaylix_server.cluster.network.wire import (
    AddLearner,
    ClockReading,
    Forward,
    ForwardReply,
    HasSecret,
    Leave,
    MemberRequest,
    MinMatchIndex,
    Moved,
    Removed,
    StreamError,
    TransferLeader,
    WriteAdmin,
)
from vaylix_server.cluster.pause import Pause
from vaylix_server.cluster.serving import Serving
from vaylix_server.system.system_time import boot_ms

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import Reply
    from vaylix_replication import Message
    from vaylix_server.access import AccessState, User
    from vaylix_server.cluster.events import Events
    from vaylix_server.cluster.members.fence import FenceFile
    from vaylix_server.cluster.members.state import ClusterState, StateStore
    from vaylix_server.cluster.network.links import Dial
    from vaylix_server.cluster.network.wire import Hello, InitialState, Notice
    from vaylix_server.cluster.raft.driver import Driver
    from vaylix_server.limits.maintenance import Maintenance
    from vaylix_server.limits.memory import MemoryLimit
    from vaylix_server.limits.quotas import Limits
    from vaylix_server.settings import Settings
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.telemetry.problems import Problems
    from vaylix_server.write.write_path import WritePath
    from vaylix_storage.backend import Storage

__all__ = ["ClusterNode", "Host"]

# What a guest may send; see `members.handshake`.
_GUEST_MESSAGES: Final = (Append, Heartbeat, InstallSnapshot, PreVote, Vote)


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """What a node uses of the server that it runs in."""

    settings: Settings
    storage: Storage
    access: AccessState
    write_path: WritePath
    machine: StateMachine
    maintenance: Maintenance
    memory: MemoryLimit
    limits: Limits
    events: Events
    problems: Problems
    metrics: Metrics
    # See `Driver.join`.
    restored_entry: bytes
    # Set where the newest snapshot is that of a standalone server, which no other node can use:
    # takes a new one.
    replace_snapshot: Callable[[], None] | None


class ClusterNode:
    """One node of a cluster, and the `PeerHandler` of its links. Used on the loop's thread only."""

    def __init__(
        self, host: Host, *, store: StateStore, fence_file: FenceFile, driver: Driver, dial: Dial
    ) -> None:
        settings, events = host.settings, host.events
        self._host = host
        self._store = store
        self.driver = driver
        self.serving = Serving(host.write_path.read_gate, host.problems)
        self.peers = peers = Peers(self, dial, events.warn, on_down=driver.report_down)
        self.membership = Membership(
            store=store,
            driver=driver,
            peers=peers,
            events=events,
            contact_timeout_ms=settings.replication_election_timeout_max_ms,
        )
        self._credentials = credentials = Credentials(settings, host.access)
        self._handshake = Handshake(store, driver, credentials)
        self.secret = SecretKeeper(
            store=store, driver=driver, peers=peers, access=host.access, events=events
        )
        self.admission = Admission(
            settings, store=store, events=events, metrics=host.metrics, now_ms=boot_ms
        )
        peers.on_proof = self.admission.on_proof
        self._clocks = ClockExchange(store, driver.clock, peers)
        self._leadership = Leadership(
            store.node_id, settings=settings, driver=driver, peers=peers, events=events
        )
        self._addresses = Addresses(
            settings, store=store, driver=driver, peers=peers, events=events
        )
        peers.fallbacks = self._addresses.fallbacks
        self.joins = Joins(
            store.node_id,
            settings.configured_addresses.get(store.node_id),
            membership=self.membership,
            driver=driver,
            peers=peers,
        )
        self._administrator: Administrator | None = None
        if not settings.disable_auth:
            self._administrator = Administrator(
                settings,
                store=store,
                driver=driver,
                peers=peers,
                access=host.access,
                write_path=host.write_path,
            )
        self._bootstrap = Bootstrap(
            settings=settings,
            storage=host.storage,
            store=store,
            peers=peers,
            administrator=None if self._administrator is None else self._administrator.credentials,
            inform=events.inform,
            on_done=self._on_bootstrapped,
        )
        self.catch_up = CatchUp(
            settings=settings, store=store, driver=driver, write_path=host.write_path
        )
        # After `CatchUp`: clients are given the newest reason for a refusal.
        self._identity = IdentityGuard(
            store=store,
            file=fence_file,
            driver=driver,
            peers=peers,
            credentials=credentials,
            admission=self.admission,
            serving=self.serving,
            events=events,
            on_fenced=self._on_fenced,
        )
        self.voters = VoterWatch(
            store.node_id,
            settings=settings,
            driver=driver,
            write_path=host.write_path,
            problems=host.problems,
            events=events,
        )
        self.pause = Pause(store.node_id, driver, events)
        self._election_log = ElectionLog(settings, driver, events)
        self.forwarding = Forwarding(
            settings,
            driver=driver,
            machine=host.machine,
            write_path=host.write_path,
            admission=LeaderAdmission(
                host.limits,
                access=host.access,
                maintenance=host.maintenance,
                memory=host.memory,
                write_path=host.write_path,
            ),
            links=peers,
            metrics=host.metrics,
        )
        driver.on_progress = self._on_progress
        self._replace_snapshot = host.replace_snapshot
        self._min_match_index = 0
        self._semantics_version = 0

    @property
    def node_id(self) -> str:
        """The name of this node."""
        return self._store.node_id

    @property
    def cluster_name(self) -> str:
        """What operators call the cluster."""
        return self._store.own.cluster_name

    @property
    def interim_admin(self) -> tuple[str, User] | None:
        """Who may log in while the log holds no user; None without authentication."""
        return None if self._administrator is None else self._administrator.interim

    # Called by the server

    def start(self) -> None:
        """Take part in the cluster, or begin the bootstrap."""
        if self._administrator is not None:
            self._administrator.reconcile()
        # In a thread and in advance, so that clients do not wait for it when a node joins.
        asyncio.get_running_loop().run_in_executor(None, self._handshake.credentials_key)
        if self._store.state is not None:
            self._addresses.start()
            self._start_raft(self._store.state)
        self._identity.start()
        if isinstance(self._store.own, NewNode):
            self._bootstrap.start(self._store.own)

    async def stop(self) -> None:
        """Hand leadership over, and close all connections to peers."""
        if self._administrator is not None:
            self._administrator.stop()
        self._bootstrap.stop()
        self._identity.stop()
        self._addresses.stop()
        self.joins.stop()
        await self._leadership.step_down()
        await self.peers.close()

    def tick(self) -> None:
        """Do the periodic work; called about once a second."""
        self._identity.tick()
        self._leadership.tick()
        if self._identity.may_move:
            self._addresses.tick()
        self.driver.end_transfers()
        self._clocks.tick()
        self._log_upgrade()
        self.secret.reconcile(may_log=self.driver.is_active_leader)
        if self._replace_snapshot is not None and self.driver.is_active_leader:
            self._replace_snapshot()
            self._replace_snapshot = None
        self._broadcast_min_match_index()

    def promote(self, answer: Callable[[Reply], None]) -> None:
        """Make this node the leader."""
        self._leadership.promote(answer)

    # Called by the connections to peers

    def hello(self) -> Hello:
        """Return the hello of this node, with a new nonce."""
        return self._handshake.hello()

    def authorize(self, hello: Hello, *, dialed: str | None, sent: Hello) -> bytes:
        """Return the key that a peer must know; raises `StreamError` to refuse it."""
        if (key := self._identity.screen(hello, dialed=dialed)) is not None:
            return key
        return self._handshake.key_for(
            hello, dialed=dialed, invited=self.membership.invited, sent=sent
        )

    def on_authenticated(self, hello: Hello, *, dialed: bool) -> InitialState | AddLearner | None:
        """Register an authenticated peer; return the first message for it."""
        self._clocks.on_authenticated(hello, dialed=dialed)
        if dialed:
            self.admission.on_authenticated(hello, self.peers.addresses.get(hello.node_id, ""))
        own = self._store.own
        if isinstance(own, NewNode):
            return self._bootstrap.on_authenticated(own, hello, dialed=dialed)
        if hello.cluster_id:
            self.secret.on_authenticated(hello)
        return self.membership.on_authenticated(own, hello, dialed=dialed)

    def on_notice(self, notice: Notice, own_hello: Hello, *, dialed: str) -> None:
        """Verify and obey a notice with which a dialed peer has refused a hello of this node."""
        self._identity.on_notice(notice, own_hello, dialed=dialed)

    def on_caller_notice(self, notice: Notice, own_hello: Hello, peer: Hello, address: str) -> None:
        """Do the same for the notice of a peer that has dialed from this address."""
        self._identity.on_caller_notice(notice, own_hello, peer, address)

    def accept_state(self, received: InitialState) -> None:
        """Join the cluster whose state a member has sent; raises `StreamError`."""
        self._bootstrap.accept(received)

    def add_learner(self, hello: Hello, request: AddLearner) -> str:
        """Add a new node as a read replica; return the outcome, for its log."""
        is_behind = self.driver.leader is not None and not self.catch_up.is_current
        if is_behind and not self._credentials.is_fixed:
            return f"{self.node_id} is paused or catching up, so it may not know the password"
        # Name and directory are those that it has authenticated with.
        verified = AddLearner(hello.node_id, request.address, hello.directory_id)
        return self.membership.add_learner(verified)

    def receive(self, hello: Hello, message: Message | MemberRequest) -> None:
        """Handle what a member or a guest sends; raises `StreamError` for any other node."""
        own = self._store.own
        if isinstance(own, NewNode):
            return
        if not own.has(hello):
            if hello.log_end <= self.driver.log_end:
                raise StreamError(f"{hello.node_id} is no longer a member of the cluster")
            if isinstance(message, _GUEST_MESSAGES):
                self.driver.receive(message)
        elif isinstance(message, MemberRequest):
            self._handle_request(hello.node_id, message)
        else:
            self.driver.receive(message)

    def _handle_request(self, sender: str, request: MemberRequest) -> None:  # noqa: C901, PLR0912
        match request:
            case Forward():
                self.forwarding.receiver.receive(sender, request)
            case ForwardReply():
                self.forwarding.forwarder.receive(sender, request)
            case MinMatchIndex(index):
                self._release_log_before(index)
            case Leave():
                self.membership.handle_leave(sender)
            case Removed():
                self._identity.set_fence(Reason.REMOVED, sender)
            case AddLearner():
                self.membership.add_learner(request)
            case WriteAdmin(username, password_hash):
                if self._administrator is not None:
                    self._administrator.write(ReconcileAdmin(username, password_hash))
            case HasSecret():
                self.secret.on_report(sender, request)
            case Moved(address):
                self._addresses.handle_moved(address)
            case TransferLeader():
                self._leadership.handle_transfer(sender)
            case ClockReading():
                self._clocks.receive(sender, request)
            case _:
                assert_never(request)

    # Raft

    def _on_fenced(self) -> None:
        if self._store.state is None:
            self._bootstrap.stop()
            self._store.forget_initial_members()
        else:
            self._addresses.stop()
            self.driver.leave()
            self.membership.leave()
            self.peers.reconnect()

    def _on_bootstrapped(self, state: ClusterState) -> None:
        self._identity.on_joined()
        self._leadership.on_bootstrapped()
        self._start_raft(state)

    def _start_raft(self, state: ClusterState) -> None:
        self.driver.join(
            state,
            self._host.restored_entry,
            send=self.peers.send,
            on_elected=self._on_elected,
            on_configuration=self.membership.on_configuration,
        )
        self.membership.update_links()

    def _on_progress(self) -> None:
        self.catch_up.observe()
        self.voters.observe()
        self._election_log.observe()
        self.forwarding.observe()

    def _on_elected(self) -> None:
        self._leadership.on_elected()
        self.secret.reconcile(may_log=True)
        self.pause.on_elected()
        if self._administrator is not None:
            self._administrator.reconcile()

    def _log_upgrade(self) -> None:
        """Log when a rolling upgrade has activated a new state machine version."""
        status = self.driver.status
        if status is not None and status.semantics_version != self._semantics_version:
            if self._semantics_version:
                version = status.semantics_version
                self._host.events.inform(f"state machine version {version} is active now")
            self._semantics_version = status.semantics_version

    def _broadcast_min_match_index(self) -> None:
        index, state = self.driver.min_match_index, self._store.state
        if state is not None and index > self._min_match_index:
            self._release_log_before(index)
            for member in state.members:
                self.peers.request(member.node_id, MinMatchIndex(index))

    def _release_log_before(self, index: int) -> None:
        """Let the retention policy remove the log before an entry that every member has.

        The entry itself stays: the consistency check of the next append refers to it.
        """
        self._min_match_index = max(self._min_match_index, index)
        keep_log_from = self._host.storage.keep_log_from
        if keep_log_from is not None:
            keep_log_from(self._min_match_index)
