"""What a node stores about its cluster, in `cluster-state.json`.

    NewNode --bootstrap, or a join--> ClusterState

Only a node that has stored this state votes, and from then on the settings of the bootstrap are
ignored. The state names each member with the id of its data directory. Otherwise a node that has
lost its volume would look like a new one, vote with an empty log, and elect a leader that lacks
acknowledged writes.

After the bootstrap the log says who is a member, and the file follows it.
"""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_node._errors import DirectoryError
from vaylix_node.internal.network.wire import InitialState
from vaylix_replication import Configuration, Member, MemberKind
from vaylix_storage import replace_file_durably

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from vaylix_node.internal.network.wire import Hello
    from vaylix_storage import Vfs


STATE_NAME: Final = "cluster-state.json"
SECRET_BYTES: Final = 32
_FORMAT: Final = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class NewNode:
    """A node that belongs to no cluster yet.

    `initial_members` are the names and addresses of all nodes that bootstrap the cluster, this one
    included. Without any, it waits until an existing cluster adds it.
    """

    cluster_name: str
    node_id: str
    directory_id: str
    initial_members: Mapping[str, str]

    @property
    def initial_names(self) -> tuple[str, ...]:
        """The names of the initial members, sorted."""
        return tuple(sorted(self.initial_members))

    @property
    def is_coordinator(self) -> bool:
        """Whether this node coordinates the bootstrap: its name sorts first."""
        return self.initial_names[:1] == (self.node_id,)


class StoredMember(msgspec.Struct, frozen=True):
    """A member; the field names are those of `cluster-state.json`."""

    node_id: str
    advertise_addr: str
    directory_id: str
    voter: bool = True

    def as_voter(self) -> Member:
        """Return the member as the log names it."""
        return Member(self.node_id, self.advertise_addr, identity=self.directory_id)


class FormerMember(msgspec.Struct, frozen=True):
    """A removed directory, with the keys that prove its removal to it; see `notices`.

    Without `directory_id` it stands for all members of a cluster that a recovery has replaced.
    """

    cluster_id: str
    directory_id: str
    keys: tuple[bytes, ...]


class ClusterState(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    rename={"cluster_name": "group_name", "cluster_id": "group_id", "initial_members": "founders"},
):
    """The content of `cluster-state.json`.

    `initial_members` are the members with which the log of this node begins: None while they equal
    `members`, empty on a node that was added later. `awaited` are the members that have not shown
    yet that they have stored the state, too. In a server, `administrator` is the configured user
    and password hash when they were last reconciled with the log, and the file omits `secret` once
    the log holds it.
    `began_empty` marks a cluster that one node has bootstrapped without data, as a member that has
    lost its directory would.
    """

    format: int = _FORMAT
    cluster_name: str
    cluster_id: str
    secret: bytes = b""
    is_secret_logged: bool = False
    # Never in the file: further valid secrets, and the last entry not yet applied at the start.
    other_secrets: tuple[bytes, ...] = ()
    unapplied_secret: bytes = b""
    node_id: str
    members: tuple[StoredMember, ...]
    initial_members: tuple[StoredMember, ...] | None = None
    awaited: tuple[str, ...] = ()
    administrator: tuple[str, str] | None = None
    # The SHA-256 of the last password hashes that this server has asked to have logged.
    requested_hashes: tuple[str, ...] = ()
    # A change that is not known to be done: the user and hash for `administrator`, and the SHA-256
    # of the logged hash that it is to replace.
    requested_change: tuple[str, str, str] | None = None
    began_empty: bool = False
    former_members: tuple[FormerMember, ...] = ()
    # Until this node has caught up with its cluster for the first time.
    is_new: bool = False

    @property
    def own_member(self) -> StoredMember:
        """This node among the members."""
        own = self.find(self.node_id)
        assert own is not None
        return own

    @property
    def directory_id(self) -> str:
        """The id of the data directory of this node."""
        return self.own_member.directory_id

    @property
    def secrets(self) -> tuple[bytes, ...]:
        """All secrets that authenticate a member; several while the cluster changes its secret."""
        return (self.secret, *self.other_secrets)

    @property
    def configuration(self) -> Configuration:
        """The members with which the log begins."""
        return Configuration(tuple(member.as_voter() for member in self._first_members))

    @property
    def _first_members(self) -> tuple[StoredMember, ...]:
        return self.members if self.initial_members is None else self.initial_members

    def initial_state_for(self, node_id: str) -> InitialState:
        """Return what an awaited member has to store."""
        is_initial_member = self.find(node_id) in self._first_members
        members = self._first_members if is_initial_member else self.members
        # Only voters: the join of any other member may not be committed.
        voters = {m.directory_id for m in self.members if m.voter and m.node_id in self.awaited}
        awaited = [m.node_id for m in members if m.directory_id in voters and m.node_id != node_id]
        return InitialState(
            cluster_name=self.cluster_name,
            cluster_id=self.cluster_id,
            secret=self.secret,
            members=tuple((m.node_id, m.advertise_addr, m.directory_id) for m in members),
            begins_log=is_initial_member,
            awaited=tuple(awaited),
        )

    def with_members(self, configuration: Configuration) -> ClusterState:
        """Return the state with the members that the log names; itself if nothing changes.

        A node that catches up replays configurations from before it was added. They are ignored.
        """
        own = configuration.find(self.node_id)
        if own is None or own.identity != self.directory_id:
            return self
        known = {member.node_id: member.directory_id for member in self.members}
        members = tuple(
            StoredMember(
                member.node_id,
                member.address,
                member.identity,
                member.kind is MemberKind.VOTER,
            )
            for member in configuration.members
        )
        if members == self.members:
            return self
        awaited = tuple(
            member.node_id
            for member in members
            if member.node_id in self.awaited or known.get(member.node_id) != member.directory_id
        )
        return msgspec.structs.replace(
            self, members=members, initial_members=self._first_members, awaited=awaited
        )

    def find(self, node_id: str) -> StoredMember | None:
        """Return a member by its name."""
        return next((member for member in self.members if member.node_id == node_id), None)

    def has(self, hello: Hello) -> bool:
        """Return whether a node is a member, by its name and its directory."""
        # A plain loop: this runs for each message.
        for member in self.members:
            if member.node_id == hello.node_id:
                return member.directory_id == hello.directory_id
        return False

    def without_awaited(self, node_id: str) -> ClusterState:
        """Return the state once a member has shown that it has stored its own."""
        awaited = tuple(name for name in self.awaited if name != node_id)
        return msgspec.structs.replace(self, awaited=awaited)

    def encode(self) -> bytes:
        """Return the content of the file."""
        fields = msgspec.to_builtins(self)
        for optional in ("is_new", "requested_hashes", "requested_change"):
            if not fields[optional]:
                del fields[optional]
        del fields["other_secrets"], fields["unapplied_secret"]
        if self.is_secret_logged:
            # Omitted, not empty: a version that does not read it from the log would accept that.
            del fields["secret"]
        return msgspec.json.format(msgspec.json.encode(fields), indent=2) + b"\n"

    @classmethod
    def decode(cls, content: bytes) -> ClusterState:
        """Parse the content of the file; raises `msgspec.MsgspecError`."""
        state = _DECODE_STATE(content)
        if state.format != _FORMAT or state.find(state.node_id) is None:
            raise msgspec.ValidationError("this version has not written it")
        return state


_DECODE_STATE: Final = msgspec.json.Decoder(ClusterState).decode


class StateStore:
    """The current state of this node, and its file. Used on the loop's thread only."""

    def __init__(
        self, own: NewNode | ClusterState, directory: Path, vfs: Vfs, warn: Callable[[str], None]
    ) -> None:
        self._own = own
        self.directory = directory
        self._path = directory / STATE_NAME
        self._vfs = vfs
        self._warn = warn
        self._written: asyncio.Future[None] | None = None
        self._has_failed = False

    @property
    def own(self) -> NewNode | ClusterState:
        """What this node is: new, or a member."""
        return self._own

    @property
    def state(self) -> ClusterState | None:
        """The cluster state, None on a new node."""
        return self._own if isinstance(self._own, ClusterState) else None

    @property
    def node_id(self) -> str:
        """The name of this node."""
        return self._own.node_id

    @property
    def is_writing(self) -> bool:
        """Whether the file is about to get a change; false while its writes fail."""
        return self._written is not None and not self._has_failed

    def forget_initial_members(self) -> None:
        """Let a new node wait until it is added, whatever its settings say."""
        assert isinstance(self._own, NewNode)
        self._own = replace(self._own, initial_members={})

    def create(self, state: ClusterState) -> None:
        """Store the first state durably: only then may this node vote, or others rely on it."""
        replace_file_durably(self._vfs, self._path, state.encode())
        self._own = state

    def update(self, state: ClusterState) -> None:
        """Use a changed state immediately, and write it in a thread, so that no client waits.

        If the node crashes before it is written, the log names the same members.
        """
        self._own = state
        if self._written is None:
            self._written = written = asyncio.get_running_loop().run_in_executor(
                None, replace_file_durably, self._vfs, self._path, state.encode()
            )
            written.add_done_callback(partial(self._on_written, state))

    def retry(self) -> None:
        """Write the state again if that has failed, as for lack of a file descriptor."""
        if self._has_failed and isinstance(self._own, ClusterState):
            self.update(self._own)

    async def flush(self) -> None:
        """Return when no write is in progress, after a last retry."""
        self.retry()
        while self._written is not None:
            await asyncio.wait([self._written])

    def _on_written(self, state: ClusterState, written: asyncio.Future[None]) -> None:
        self._written = None
        error = None if written.cancelled() else written.exception()
        if error is not None and not self._has_failed:
            self._warn(f"{self._path} cannot be written: {error}; trying again")
        self._has_failed = error is not None
        if error is None and self._own is not state and isinstance(self._own, ClusterState):
            self.update(self._own)


def read_state(directory: Path, vfs: Vfs) -> ClusterState | None:
    """Return the cluster state of a data directory, if it has one; raises `DirectoryError`."""
    path = directory / STATE_NAME
    if not vfs.exists(path):
        return None
    file = vfs.open(path)
    try:
        return ClusterState.decode(file.read_at(0, file.size()))
    except msgspec.MsgspecError as error:
        # Version 0.9 had a file of that name, too. Its directories have neither of these, and the
        # storage refuses them with the command that migrates them.
        if not any(vfs.exists(directory / name) for name in ("node.json", "storage-backend")):
            return None
        remedy = "restore the file, or replace this node by one with an empty directory"
        raise DirectoryError(f"{path} cannot be read: {error}", remedy) from error
    finally:
        file.close()


def new_cluster_id(cluster_name: str) -> str:
    """Return a unique id, short enough for a name in the peer protocol."""
    return f"{cluster_name[:200]}-{secrets.token_hex(8)}"
