"""A server as a node of a cluster: forms its group or finds it stored, and then takes part in it.

empty directory, --cluster-peers   -> Applicant: answers the other founders, refuses writes
cluster-state.json                 -> Group: the driver runs
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from functools import partial
from hashlib import scrypt
from importlib.metadata import version
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_protocol import ErrorCode, Ok, Reply, error_reply
from vaylix_replication import Role
from vaylix_replication.errors import RefusedError
from vaylix_replication.messages import Append, Heartbeat, InstallSnapshot, PreVote, Vote
from vaylix_server.access import AccessState, ReconcileAdmin
from vaylix_server.cluster.members.membership import Membership
from vaylix_server.cluster.members.secret import secret_entry
from vaylix_server.cluster.members.state import SECRET_BYTES, Applicant, Group, Key, judge
from vaylix_server.cluster.network.peers import Peers
from vaylix_server.cluster.network.wire import (
    NONCE_BYTES,
    Dismissed,
    Founding,
    Hello,
    Leave,
    MemberRequest,
    Shared,
    StreamError,
    TakeIn,
    TakeOver,
    WriteAdmin,
)
from vaylix_server.errors import StartupError
from vaylix_server.state.machine import SEMANTICS_VERSION
from vaylix_storage import replace_file_durably

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping
    from pathlib import Path

    from vaylix_replication import Configuration, Message
    from vaylix_server.cluster.members.administrator import Administrator
    from vaylix_server.cluster.raft.clock import GroupClock
    from vaylix_server.cluster.raft.driver import Driver
    from vaylix_server.settings import Settings
    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_storage import Vfs
    from vaylix_storage.backend import Storage

__all__ = ["STATE_NAME", "ClusterNode", "choose_group", "read_group"]

STATE_NAME: Final = "cluster-state.json"
_COMPONENT: Final = "server.cluster"
_OF_GUESTS: Final = (Append, Heartbeat, InstallSnapshot, PreVote, Vote)
_PROGRAM: Final = version("vaylix-server")


def read_group(directory: Path, vfs: Vfs) -> Group | None:
    """Return the group that a data directory belongs to; raises `StartupError`."""
    path = directory / STATE_NAME
    # Version 0.9 had a file of that name, too. Its directories have no identity, and the storage
    # refuses them with the command that migrates them.
    if not vfs.exists(path) or not vfs.exists(directory / "node.json"):
        return None
    file = vfs.open(path)
    try:
        return Group.decode(file.read_at(0, file.size()))
    except msgspec.MsgspecError as error:
        raise _refuse(f"{path} cannot be read: {error}", "bring the file back") from error
    finally:
        file.close()


def choose_group(group: Group | None, settings: Settings, storage: Storage) -> Applicant | Group:
    """Return the stored group of this node, or that it is to form one; raises `StartupError`."""
    if storage.group_log is None or storage.group_snapshots is None:
        raise _refuse(
            f"--storage-backend {settings.storage_backend} cannot keep the log of a cluster",
            "choose `wal`",
        )
    if group is not None:
        if group.directory_id != storage.node_id:
            raise _refuse(
                f"{settings.data_dir / STATE_NAME} is of another data directory",
                "start the node with the directory that it was formed with",
            )
        return group
    assert settings.node_id is not None
    # A cluster of one can begin with data: nobody can contradict them.
    if len(settings.founders) != 1 and storage.log.last_index:
        raise _refuse(
            f"{settings.data_dir} holds the data of a server that stood alone, and a node that "
            "meets others begins empty",
            "start this one with --replication-role leader and without --cluster-peers, and let "
            "new nodes join it",
        )
    return Applicant(
        group_name=settings.replication_group_id,
        node_id=settings.node_id,
        directory_id=storage.node_id,
        founders=settings.founders,
    )


def _refuse(what: str, remedy: str) -> StartupError:
    return StartupError("SRV-030", "Invalid Arguments", what, remedy)


def _record_nothing(event_type: str, details: Mapping[str, str]) -> None:
    del event_type, details


class ClusterNode:
    """What this node is to the others. Used on the loop's thread only."""

    def __init__(
        self,
        own: Applicant | Group,
        *,
        settings: Settings,
        driver: Driver,
        access: AccessState,
        clock: GroupClock,
        vfs: Vfs,
        log: EventLog,
        dial: Callable[[str, Callable[[], asyncio.Protocol]], Awaitable[object]],
    ) -> None:
        self._own = own
        self._path = settings.data_dir / STATE_NAME
        # Where a node that belongs to no group asks to be taken in, and can be reached then.
        self._upstream = settings.reads_along_at
        self._address = settings.replication_advertise_addr or ""
        self._credentials = settings.peer_credentials
        self._credentials_key = b""
        self.driver = driver
        self._access = access
        self.clock = clock
        self._vfs = vfs
        self._log = log
        # See `Storage.keep_log_from`. At first the whole log is kept.
        self.keep_log_from: Callable[[int], None] | None = None
        self._shared_index = 0
        self._rules_version = 0
        # By name, what members have said in their hellos.
        self._logs_secret = {own.node_id: True}
        self._has_applied_secret = False
        self._is_storing = False
        # See `Driver.join`, and `recovery.log_members`.
        self.restored_entry = b""
        self.log_members: Callable[[Configuration], None] | None = None
        # None without authentication.
        self.administrator: Administrator | None = None
        # Takes what the audit log shall hold, if there is one.
        self.record: Callable[[str, Mapping[str, str]], None] = _record_nothing
        # Until it has led the cluster that it has formed, if it was configured to lead first.
        self._is_first_choice = False
        self._wants_to_lead = settings.replication_role == "leader"
        # Answers the operator who wants this node to lead.
        self._promotion: Callable[[Reply], None] | None = None
        self._election_seconds = settings.replication_election_timeout_max_ms / 1000
        self.peers = Peers(self, dial, self.tell)
        self.membership = Membership(
            self,
            silence_ms_max=settings.replication_election_timeout_max_ms,
        )
        # Set where the newest snapshot is that of a server that stood alone, which no other node
        # can use: takes another one.
        self.save: Callable[[], None] | None = None

    @property
    def group(self) -> Group | None:
        """The group, None while it is being formed."""
        return self._own if isinstance(self._own, Group) else None

    @property
    def node_id(self) -> str:
        """The name of this node."""
        return self._own.node_id

    @property
    def group_name(self) -> str:
        """What operators call the group."""
        return self._own.group_name

    def start(self) -> None:
        """Take part in the group, or begin to form it."""
        if self.administrator is not None:
            self.administrator.look()
        own = self._own
        if isinstance(own, Group):
            # Beside the loop: clients must not wait for it when a node joins.
            asyncio.get_running_loop().run_in_executor(None, self._derive_key)
            self._take_part(own)
        elif self._upstream is not None:
            self._log.info(_COMPONENT, f"asking {self._upstream} to let this node read along")
            self.peers.set_members({"": self._upstream})
        elif not own.founders:
            self._log.info(
                _COMPONENT, f"waiting until CLUSTER JOIN {own.node_id} is called at a leader"
            )
        elif not own.missing:
            self._found(own)
        else:
            names = ", ".join(own.founders)
            self._log.info(_COMPONENT, f"waiting for all founders of the cluster: {names}")
            if own.is_first:
                self._keep_links(own.founders)

    # What the links and streams ask for

    def greet(self) -> Hello:
        """Return the hello of this node."""
        own = self._own
        member = own.find(own.node_id) if isinstance(own, Group) else None
        return Hello(
            program=_PROGRAM,
            semantics_version=SEMANTICS_VERSION,
            node_id=own.node_id,
            directory_id=own.directory_id,
            group_name=own.group_name,
            group_id=own.group_id if isinstance(own, Group) else "",
            founders=() if isinstance(own, Group) else tuple(own.founders),
            wall_ms=self.clock.own_ms(),
            nonce=secrets.token_bytes(NONCE_BYTES),
            address="" if member is None else member.advertise_addr,
            log_end=self.driver.log_end,
            logs_secret=True,
        )

    def judge(self, hello: Hello, *, dialed: str | None) -> bytes:
        """Return the key that another node must know; raises `StreamError` to refuse it."""
        is_invited = dialed is not None and self.membership.judge(hello, dialed)
        is_ahead = hello.log_end > self.driver.log_end
        if (
            not is_invited
            and judge(self._own, hello, dialed=dialed, is_ahead=is_ahead) is Key.SECRET
        ):
            assert isinstance(self._own, Group)
            return self._own.secret
        if not self._credentials_key:
            self._derive_key()
        return self._credentials_key

    def _derive_key(self) -> None:
        user, password = self._credentials
        # Slow on purpose: who has seen a proof can try passwords at home.
        self._credentials_key = scrypt(
            password.encode(), salt=b"vaylix peer " + user.encode(), n=2**14, r=8, p=1
        )

    def proven(self, hello: Hello, *, dialed: bool) -> Founding | TakeIn | None:
        """Take note of a node that has proven itself; return what it has to hear first."""
        self.clock.note(hello.node_id, hello.wall_ms)
        own = self._own
        if isinstance(own, Group):
            if not hello.group_id and own.find(hello.node_id) is None:
                self.membership.greeted(hello)
                return None
            if not hello.group_id:
                return own.founding_for(hello.node_id) if dialed else None
            self.membership.welcome(hello)
            self._logs_secret[hello.node_id] = hello.logs_secret
            if hello.node_id in own.awaited and own.has(hello):
                self.store(own.without_awaited(hello.node_id))
            return None
        if hello.group_id and dialed:
            return TakeIn(own.node_id, self._address, own.directory_id)
        if not hello.group_id and own.is_first:
            own.note(hello)
            if not own.missing:
                self._found(own)
        return None

    def found(self, founding: Founding) -> None:
        """Store the group that another founder has formed; raises `StreamError`."""
        if isinstance(self._own, Group):
            raise StreamError(f"{self._own.node_id} is in a group already")
        self._join(self._own.join(founding))

    def receive(self, hello: Hello, message: Message | MemberRequest) -> None:
        """Take what a member or a guest sends; raises `StreamError` for any other node."""
        own = self._own
        if not isinstance(own, Group):
            return
        if not own.has(hello):
            if hello.log_end <= self.driver.log_end:
                raise StreamError(f"{hello.node_id} is no member of the group any more")
            if isinstance(message, _OF_GUESTS):
                self.driver.receive(message)
        elif isinstance(message, MemberRequest):
            self._take_request(hello.node_id, message)
        else:
            self.driver.receive(message)

    def take_in(self, hello: Hello, request: TakeIn) -> str:
        """Let a node that belongs to no group read along; return what comes of it."""
        return self.membership.take_in(TakeIn(hello.node_id, request.address, hello.directory_id))

    def _take_request(self, name: str, request: MemberRequest) -> None:
        """Take what a member asks of the leader, or tells as the leader."""
        if isinstance(request, Shared):
            self._note_shared(request.index)
            return
        if isinstance(request, Leave):
            self.membership.let_go(name)
            return
        if isinstance(request, Dismissed):
            self.membership.dismissed()
            return
        if isinstance(request, TakeIn):
            self.membership.take_in(request)
            return
        if isinstance(request, WriteAdmin):
            if self.administrator is not None:
                command = ReconcileAdmin(request.username, request.password_hash)
                self.administrator.write(command)
            return
        try:
            self.driver.transfer_to(name)
        except RefusedError as error:
            self._log.warning(_COMPONENT, f"{name} wants to lead: {error}")
        else:
            self._log.info(_COMPONENT, f"leadership goes to {name}, which was asked to lead")

    async def leave(self) -> None:
        """End all streams; a leader hands over first, so that no client waits for an election."""
        if self.administrator is not None:
            self.administrator.stop()
        await self._hand_over_to_best()
        await self.peers.close()

    async def _hand_over_to_best(self) -> None:
        if self.membership.hand_over():
            with suppress(TimeoutError):
                async with asyncio.timeout(self._election_seconds):
                    await self.driver.is_following.wait()

    # What operators ask for

    def promote(self, answer: Callable[[Reply], None]) -> None:
        """Make this node the leader: by a transfer, or without a leader by an election."""
        status = self.driver.status
        if status is None or status.role is Role.LEADER or self._promotion is not None:
            answer(error_reply(ErrorCode.PROMOTION_DENIED, detail="only followers may be promoted"))
            return

        def end(reply: Reply) -> None:
            timer.cancel()
            self._promotion = None
            answer(reply)

        failure = error_reply(
            ErrorCode.PROMOTION_DENIED,
            detail="this node was not elected; SHOW CLUSTER shows the leader",
        )
        patience = 2 * self._election_seconds
        timer = asyncio.get_running_loop().call_later(patience, end, failure)
        self._promotion = end
        leader = status.leader_id
        if leader is not None and self.peers.ask(leader, TakeOver()):
            return
        try:
            self.driver.campaign()
        except RefusedError as error:
            end(error_reply(ErrorCode.PROMOTION_DENIED, detail=str(error)))

    # Called now and then

    def look(self) -> None:
        """Ask for the lead of a new group, or tell members from where on the log is needed."""
        leader = self.driver.leader
        if self._is_first_choice and leader is not None and leader[0] != self.node_id:
            self.peers.ask(leader[0], TakeOver())
        self.driver.end_transfers()
        self._note_rules()
        self._keep_secret(may_log=self.driver.is_answering)
        if self.save is not None and self.driver.is_answering:
            self.save()
            self.save = None
        index = self.driver.shared_index
        if index > self._shared_index:
            self._note_shared(index)
            for member in self.group.members if self.group is not None else ():
                self.peers.ask(member.node_id, Shared(index))

    def _keep_secret(self, *, may_log: bool) -> None:
        """Have the secret in the log, and in the file only while log and snapshot lack it."""
        group = self.group
        if group is None:
            return
        entry = secret_entry(group)
        is_logged = self._access.group_secret == entry
        # After a start the log may hold it behind the commit point.
        self._has_applied_secret |= is_logged
        if self._has_applied_secret and is_logged != group.is_secret_logged:
            self.store(msgspec.structs.replace(group, is_secret_logged=is_logged))
        # An older member would drop it, and might later send a snapshot without it.
        all_keep_it = all(self._logs_secret.get(member.node_id) for member in group.members)
        if may_log and all_keep_it and not is_logged:
            # The next look tries again.
            with suppress(RefusedError):
                self.driver.log_noop(entry)

    def _note_rules(self) -> None:
        """Tell when an upgrade of the cluster is complete, as far as commands go."""
        status = self.driver.status
        if status is not None and status.semantics_version != self._rules_version:
            if self._rules_version:
                version = status.semantics_version
                self._log.info(_COMPONENT, f"commands follow the rules of version {version} now")
            self._rules_version = status.semantics_version

    def _note_shared(self, index: int) -> None:
        """Let the retention policy have the log before an entry that every member has.

        The entry itself stays: by it a member is asked whether the logs agree.
        """
        self._shared_index = max(self._shared_index, index)
        if self.keep_log_from is not None:
            self.keep_log_from(self._shared_index)

    # What the configured administrator needs

    def remember_administrator(self, administrator: tuple[str, str]) -> None:
        """Store the configured pair, so that a change is noticed at a later start."""
        assert isinstance(self._own, Group)
        self.store(msgspec.structs.replace(self._own, administrator=administrator))

    def ask_for_administrator(self, command: ReconcileAdmin) -> None:
        """Ask the leader to log an administrator."""
        leader = self.driver.leader
        if leader is not None:
            self.peers.ask(leader[0], WriteAdmin(command.username, command.password_hash))

    # Inside

    def _begin_leading(self) -> None:
        status = self.driver.status
        assert status is not None
        self._is_first_choice = False
        self._log.info(_COMPONENT, f"{self.node_id} leads in term {status.term}")
        # An election ends with the vote that makes a majority.
        votes = len(status.configuration.voters) // 2 + 1
        details = {"node_id": self.node_id, "term": str(status.term), "votes": str(votes)}
        self.record("leader_elected", details)
        self._keep_secret(may_log=True)
        if self.administrator is not None:
            self.administrator.look()
        if self._promotion is not None:
            self.record("replication_promote", {"node_id": self.node_id, "result": "ok"})
            self._promotion(Ok())

    def _found(self, own: Applicant) -> None:
        group_id = f"{own.group_name[:200]}-{secrets.token_hex(8)}"
        group = own.found(group_id, secrets.token_bytes(SECRET_BYTES))
        if not self.driver.is_new and self.log_members is not None:
            # The data may come from a cluster, whose members its log still names.
            self.log_members(group.configuration)
        self._join(group)

    def _join(self, group: Group) -> None:
        if self.administrator is not None:
            # The first leader writes its pair; those of the others count as written with it. A
            # server that stood alone has users, and goes by its configuration as before.
            pair = self.administrator.pair if self.driver.is_new else ("", "")
            group = msgspec.structs.replace(group, administrator=pair)
        self._store_first(group)
        names = ", ".join(member.node_id for member in group.members)
        self._log.info(_COMPONENT, f"the cluster {group.group_name!r} is formed: {names}")
        self._is_first_choice = self._wants_to_lead
        # What others know of this node has changed.
        self.peers.reconnect()
        self._take_part(group)

    def _take_part(self, group: Group) -> None:
        self.driver.on_members = self.membership.follow
        self.driver.join(group, self.restored_entry, self.peers.send, self._begin_leading)
        self.membership.keep_links()

    def tell(self, line: str) -> None:
        """Log a line for the operator."""
        self._log.warning(_COMPONENT, line)

    def _store_first(self, group: Group) -> None:
        """Store the group durably: only then may this node vote, or others rely on it."""
        replace_file_durably(self._vfs, self._path, group.encode())
        self._own = group

    def store(self, group: Group) -> None:
        """Go by a changed group at once, and store it beside the loop, which has clients.

        After a crash before that the log names the same members.
        """
        self._own = group
        if not self._is_storing:
            self._is_storing = True
            stored = asyncio.get_running_loop().run_in_executor(
                None, replace_file_durably, self._vfs, self._path, group.encode()
            )
            stored.add_done_callback(partial(self._stored, group))

    def _stored(self, group: Group, stored: asyncio.Future[None]) -> None:
        self._is_storing = False
        error = None if stored.cancelled() else stored.exception()
        if error is not None:
            self.tell(f"{self._path} cannot be written: {error}")
        elif self._own is not group and isinstance(self._own, Group):
            self.store(self._own)

    def _keep_links(self, addresses: dict[str, str]) -> None:
        others = {name: address for name, address in addresses.items() if name != self.node_id}
        self.peers.set_members(others)
