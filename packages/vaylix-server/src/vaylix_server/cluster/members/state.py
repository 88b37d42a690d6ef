"""Who belongs to a group, and how one is formed. Pure rules: no socket, no file, no randomness.

A group is formed once. Its founders are the nodes that `--cluster-peers` names. The one whose name
sorts first asks all others; when each has proven that it is there, empty, and was told to form the
same group, the first founder stores the members with the ids of their directories, and hands the
same to all others. Only a node that has stored it votes. From then on the flags do not count.

    Applicant --every founder answered, or Founding received--> Group

Otherwise a node that has lost its volume would look like a new one, vote with an empty log, and
elect a leader that lacks acknowledged writes. So a name that comes back with another directory is
refused until it is removed from the group and joined anew.

Later the log says who is a member. Whom it adds is named there with the id of its directory, and
gets the group from a member that calls it; its log begins without members.

A member that was away may not know the present leader. So it lets in a *guest*: any node that knows
the secret and has a newer log. A guest may lead it and ask for its vote, but the answers of a guest
never count: under a known name it may be a successor that lacks what that member has confirmed.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_replication import Configuration, Member, MemberKind
from vaylix_server.cluster.network.wire import Founding, Hello, StreamError
from vaylix_server.state.machine import SEMANTICS_VERSION

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = ["SECRET_BYTES", "Applicant", "Group", "GroupMember", "Key", "judge", "judge_invited"]

SECRET_BYTES: Final = 32
_FORMAT: Final = 1


class Key(Enum):
    """What two nodes have in common, by which they know each other."""

    # The random secret of their group.
    SECRET = auto()
    # `--replication-user` and `--replication-password`, while a group is formed.
    CREDENTIALS = auto()


class GroupMember(msgspec.Struct, frozen=True):
    """A member, under the names of the published `cluster-state.json`."""

    node_id: str
    advertise_addr: str
    directory_id: str
    voter: bool = True

    def as_voter(self) -> Member:
        """Return the member as the log names it."""
        return Member(self.node_id, self.advertise_addr, identity=self.directory_id)


class Group(msgspec.Struct, frozen=True, kw_only=True):
    """The group of a node, as it is stored in `cluster-state.json`.

    `founders` are the members with which the log of this node begins, None while those are all. One
    that was added later has none. `awaited` are the members that have not shown yet that they have
    stored the group, too.
    `administrator` is the configured name with the hash of the password, as of the last time that
    the leader had to know. The file lacks a `secret` that the log holds.
    """

    format: int = _FORMAT
    group_name: str
    group_id: str
    secret: bytes = b""
    is_secret_logged: bool = False
    node_id: str
    members: tuple[GroupMember, ...]
    founders: tuple[GroupMember, ...] | None = None
    awaited: tuple[str, ...] = ()
    administrator: tuple[str, str] | None = None

    @property
    def directory_id(self) -> str:
        """The id of the data directory of this node."""
        own = self.find(self.node_id)
        assert own is not None
        return own.directory_id

    @property
    def configuration(self) -> Configuration:
        """The members with which the log begins."""
        return Configuration(tuple(member.as_voter() for member in self._first_members))

    @property
    def _first_members(self) -> tuple[GroupMember, ...]:
        return self.members if self.founders is None else self.founders

    def founding_for(self, node_id: str) -> Founding:
        """Return what an awaited member has to store."""
        member = self.find(node_id)
        is_founder = member in self._first_members
        members = self._first_members if is_founder else self.members
        return Founding(
            group_name=self.group_name,
            group_id=self.group_id,
            secret=self.secret,
            members=tuple((m.node_id, m.advertise_addr, m.directory_id) for m in members),
            begins_log=is_founder,
        )

    def follow(self, configuration: Configuration) -> Group:
        """Return the group with the members that the log names.

        While this node catches up it may meet a time when it was no member: that changes nothing.
        """
        own = configuration.find(self.node_id)
        if own is None or own.identity != self.directory_id:
            return self
        known = {member.node_id: member.directory_id for member in self.members}
        members = tuple(
            GroupMember(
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
            self, members=members, founders=self._first_members, awaited=awaited
        )

    def find(self, node_id: str) -> GroupMember | None:
        """Return a member by its name."""
        return next((member for member in self.members if member.node_id == node_id), None)

    def has(self, hello: Hello) -> bool:
        """Return whether a node is a member, by its name and its directory."""
        member = self.find(hello.node_id)
        return member is not None and member.directory_id == hello.directory_id

    def without_awaited(self, node_id: str) -> Group:
        """Return the group once a member has shown that it has stored it."""
        awaited = tuple(name for name in self.awaited if name != node_id)
        return msgspec.structs.replace(self, awaited=awaited)

    def encode(self) -> bytes:
        """Return the content of the file."""
        fields = msgspec.structs.asdict(self)
        if self.is_secret_logged:
            # Not an empty one, which a server that does not look into the log would accept.
            del fields["secret"]
        return msgspec.json.format(msgspec.json.encode(fields), indent=2) + b"\n"

    @classmethod
    def decode(cls, content: bytes) -> Group:
        """Read `encode` back; raises `msgspec.MsgspecError`."""
        group = msgspec.json.decode(content, type=cls)
        if group.format != _FORMAT or group.find(group.node_id) is None:
            raise msgspec.ValidationError("this version has not written it")
        return group


class Applicant:
    """An empty node that was told to form a group with others.

    `founders` are the names and addresses of all of them, this node included. Without any it waits
    until a group takes it in.
    """

    def __init__(
        self, *, group_name: str, node_id: str, directory_id: str, founders: Mapping[str, str]
    ) -> None:
        self.group_name = group_name
        self.node_id = node_id
        self.directory_id = directory_id
        self.founders = dict(sorted(founders.items()))
        # Who has proven to be there and to be empty, with the id of its directory.
        self._answered = {node_id: directory_id}

    @property
    def is_first(self) -> bool:
        """Whether this node asks the others, and founds the group."""
        return next(iter(self.founders), None) == self.node_id

    @property
    def missing(self) -> list[str]:
        """The founders that have not answered yet."""
        return [name for name in self.founders if name not in self._answered]

    def note(self, hello: Hello) -> None:
        """Take the answer of another founder, which has proven to be one."""
        self._answered[hello.node_id] = hello.directory_id

    def found(self, group_id: str, secret: bytes) -> Group:
        """Return the group, once nobody is missing."""
        assert self.is_first
        assert not self.missing
        assert len(secret) == SECRET_BYTES
        members = tuple(
            GroupMember(name, address, self._answered[name])
            for name, address in self.founders.items()
        )
        awaited = tuple(name for name in self.founders if name != self.node_id)
        return Group(
            group_name=self.group_name,
            group_id=group_id,
            secret=secret,
            node_id=self.node_id,
            members=members,
            awaited=awaited,
        )

    def join(self, founding: Founding) -> Group:
        """Return the group that another founder has formed; raises `StreamError`."""
        members = tuple(
            GroupMember(name, address, directory) for name, address, directory in founding.members
        )
        group = Group(
            group_name=founding.group_name,
            group_id=founding.group_id,
            secret=founding.secret,
            node_id=self.node_id,
            members=members,
            founders=None if founding.begins_log else (),
        )
        own = group.find(self.node_id)
        if own is None or own.directory_id != self.directory_id:
            raise StreamError(f"{self.node_id} with this directory is not in the group")
        return group


def judge(
    own: Applicant | Group, hello: Hello, *, dialed: str | None, is_ahead: bool = False
) -> Key:
    """Return by which key another node has to prove itself; raises `StreamError` to refuse it.

    `dialed` is the name of the node that was to be reached, "" where any member of a group will do,
    None for one that has called. `is_ahead` says that its log is newer than that of this node.
    """
    if dialed and hello.node_id != dialed:
        raise StreamError(f"{hello.node_id} answers at the address of {dialed}")
    if hello.node_id == own.node_id:
        raise StreamError(f"{hello.node_id} is the name of both nodes")
    if isinstance(own, Group):
        is_guest = is_ahead and hello.group_id == own.group_id
        return Key.SECRET if is_guest else _judge_as_member(own, hello, dialed)
    if hello.group_name != own.group_name:
        raise StreamError(
            f"--replication-group-id is {own.group_name!r} on {own.node_id} and "
            f"{hello.group_name!r} on {hello.node_id}"
        )
    if hello.group_id:
        if dialed:
            raise StreamError(f"{hello.node_id} is in a group already")
        return Key.CREDENTIALS
    if dialed == "":
        raise StreamError(f"{hello.node_id} belongs to no cluster yet")
    if hello.semantics_version != SEMANTICS_VERSION:
        raise StreamError(
            f"a cluster is formed by nodes of one version; {hello.node_id} has {hello.program}"
        )
    if set(hello.founders) != set(own.founders):
        raise StreamError(
            f"--cluster-peers names {', '.join(own.founders)} on {own.node_id} and "
            f"{', '.join(hello.founders)} on {hello.node_id}"
        )
    return Key.CREDENTIALS


def judge_invited(group: Group, hello: Hello, name: str) -> None:
    """Raise `StreamError` unless the node at the address of a new member can become that."""
    if hello.node_id != name:
        raise StreamError(f"{hello.node_id} answers there, not {name}")
    if hello.group_id == group.group_id:
        raise StreamError(f"{name} was a member before; give it an empty directory")
    if hello.group_id:
        raise StreamError(f"{name} belongs to another cluster")
    if hello.group_name != group.group_name:
        raise StreamError(
            f"--replication-group-id is {hello.group_name!r} there and {group.group_name!r} here"
        )
    # A founder that has lost its directory comes back with the flags of its first start.
    if hello.founders and not any(map(group.find, hello.founders)):
        raise StreamError(f"{name} waits for {', '.join(hello.founders)} to form another cluster")


def _judge_as_member(group: Group, hello: Hello, dialed: str | None) -> Key:
    if hello.group_id and hello.group_id != group.group_id:
        raise StreamError(f"{hello.node_id} belongs to another group than {group.node_id}")
    member = group.find(hello.node_id)
    if member is None and not hello.group_id and dialed is None and not hello.founders:
        # It asks to be taken in.
        return Key.CREDENTIALS
    if member is None:
        raise StreamError(f"{hello.node_id} is no member of the group {group.group_name!r}")
    if member.directory_id != hello.directory_id:
        raise StreamError(
            f"{hello.node_id} is known with another data directory; a node that has lost its own "
            f"must be removed from the group and joined anew"
        )
    if hello.group_id:
        return Key.SECRET
    if dialed is None or hello.node_id not in group.awaited:
        raise StreamError(f"{group.node_id} is in a group already")
    return Key.CREDENTIALS
