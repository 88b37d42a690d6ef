"""The membership of a group, and its changes.

A configuration is the complete membership, not a delta. It is the payload of a CONFIGURATION
batch and part of every snapshot. Consecutive configurations differ by at most one
voter, so any majority of one shares a voter with any majority of the next (dissertation 4.1).

    (absent) --Join--> JOINING --caught up--> VOTER --Leave--> (absent)
    (absent) --JoinAsLearner--> LEARNER --Join--> JOINING

JOINING and LEARNER receive the log and have no vote. The leader turns a JOINING member into a
VOTER by itself once it has caught up (dissertation 4.2.1). A voter never becomes
a learner, and the last voter never leaves.

"Dissertation" is Diego Ongaro's "Consensus: Bridging Theory and Practice".
"""

from enum import IntEnum
from typing import Annotated, Final, Self

import msgspec

from vaylix_replication._batch import Identifier, check_name
from vaylix_replication.errors import InvalidNameError, MembershipRefusedError

_MEMBERS_MAX = 255


class MemberKind(IntEnum):
    """What a member may do."""

    VOTER = 1
    # Receives the log and never becomes a voter by itself.
    LEARNER = 2
    # Receives the log and becomes a voter when it has caught up.
    JOINING = 3


class Member(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A node of the group. `address` is for its peers; `RaftNode` does not interpret it.

    `identity` tells a node from an earlier one with the same `node_id`; the id of its disk is a
    good choice. It may be empty if the program that drives the node keeps track of identities
    itself. Raises `InvalidNameError` for an invalid id.
    """

    node_id: Identifier
    address: Annotated[str, msgspec.Meta(max_length=1024)]
    kind: MemberKind = MemberKind.VOTER
    identity: Annotated[str, msgspec.Meta(max_length=255)] = ""

    def __post_init__(self) -> None:
        check_name(self.node_id)


_DECODE_MEMBER: Final = msgspec.msgpack.Decoder(Member).decode


class Configuration(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """All members, ordered by their ids, each id once."""

    members: Annotated[tuple[Member, ...], msgspec.Meta(max_length=_MEMBERS_MAX)] = ()

    @classmethod
    def of_voters(cls, addresses: dict[str, str]) -> Self:
        """Return a configuration of voters from a mapping of their node ids to their addresses."""
        return cls(tuple(Member(node_id, addresses[node_id]) for node_id in sorted(addresses)))

    @property
    def voters(self) -> tuple[str, ...]:
        """The ids of the voters, ordered."""
        return tuple(m.node_id for m in self.members if m.kind is MemberKind.VOTER)

    def find(self, node_id: str) -> Member | None:
        """Return the member with the id `node_id`, or None if there is none."""
        for member in self.members:
            if member.node_id == node_id:
                return member
        return None

    def encode(self) -> bytes:
        """Encode the members as bytes: the payload of the log entry that sets this membership."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Decode the result of `encode`; raises `msgspec.MsgspecError` or `UnicodeDecodeError`."""
        return msgspec.msgpack.decode(payload, type=cls)


class Join(msgspec.Struct, frozen=True):
    """A request to make `node_id` a voter, or to change its address if it is one already.

    A new node or a learner first becomes JOINING, and gets its vote once it has caught up with the
    leader's log. For `address` and `identity`, see `Member`.
    """

    node_id: str
    address: str
    identity: str = ""


class JoinAsLearner(msgspec.Struct, frozen=True):
    """Add a learner, or change the address of a learner."""

    node_id: str
    address: str
    identity: str = ""


class Leave(msgspec.Struct, frozen=True):
    """Remove a member of any kind; the leader may remove itself."""

    node_id: str


MembershipChange = Join | JoinAsLearner | Leave


def change_configuration(
    configuration: Configuration, change: MembershipChange
) -> Configuration | None:
    """Return the configuration after `change`, or None if it is the same.

    Raises `MembershipRefusedError` for a change that is never possible.
    """
    present = configuration.find(change.node_id)
    if isinstance(change, Leave):
        if present is None:
            return None
        if configuration.voters == (change.node_id,):
            raise MembershipRefusedError("the last voter cannot leave")
        return _replace(configuration, change.node_id, None)
    kind = _kind_after_join(change, present)
    identity = change.identity
    if present is not None:
        if identity and present.identity not in ("", identity):
            raise MembershipRefusedError(
                f"{change.node_id} is a member that has lost its state; remove it first"
            )
        identity = present.identity
    wanted = _make_member(change, kind, identity)
    if wanted == present:
        return None
    if present is None and len(configuration.members) == _MEMBERS_MAX:
        raise MembershipRefusedError(f"a cluster has at most {_MEMBERS_MAX} members")
    return _replace(configuration, change.node_id, wanted)


def promote_member(configuration: Configuration, node_id: str) -> Configuration:
    """Return the configuration in which a joining member has become a voter."""
    present = configuration.find(node_id)
    assert present is not None
    assert present.kind is MemberKind.JOINING
    return _replace(configuration, node_id, msgspec.structs.replace(present, kind=MemberKind.VOTER))


def _kind_after_join(change: Join | JoinAsLearner, present: Member | None) -> MemberKind:
    if isinstance(change, Join):
        voter = present is not None and present.kind is MemberKind.VOTER
        return MemberKind.VOTER if voter else MemberKind.JOINING
    if present is not None and present.kind is MemberKind.VOTER:
        raise MembershipRefusedError("a voter cannot be demoted to a learner; remove it first")
    return MemberKind.LEARNER


def _make_member(change: Join | JoinAsLearner, kind: MemberKind, identity: str) -> Member:
    """Return a member that every peer can decode."""
    try:
        member = Member(change.node_id, change.address, kind, identity)
        return _DECODE_MEMBER(msgspec.msgpack.encode(member))
    except (InvalidNameError, msgspec.MsgspecError, UnicodeError) as error:
        raise MembershipRefusedError(str(error)) from error


def _replace(configuration: Configuration, node_id: str, member: Member | None) -> Configuration:
    others = [m for m in configuration.members if m.node_id != node_id]
    if member is not None:
        others.append(member)
    return Configuration(tuple(sorted(others, key=lambda m: m.node_id)))
