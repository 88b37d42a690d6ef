"""Ack modes: up to which index writes may be acknowledged. They never change what is committed.

A write is *acknowledged* when the leader reports its success to the client. An ack mode is any
object with a `name` and the method of `AckMode`; the kit in `vaylix_replication.testing` checks the
contract.
"""

from collections.abc import Mapping
from typing import Protocol

import msgspec


class AckProgress(msgspec.Struct, frozen=True, kw_only=True):
    """How far the log is replicated: the input of an `AckMode`.

    `match` has, by node id, the last index that is durable on each member. A member that is missing
    from `match` counts as 0. `commit` is the commit index, and `own_id` the id of this node.
    """

    own_id: str
    voters: tuple[str, ...]
    match: Mapping[str, int]
    commit: int


class AckMode(Protocol):
    """Decides when a write is acknowledged to the client."""

    @property
    def name(self) -> str:
        """The name that operators choose it by."""

    def acknowledged(self, progress: AckProgress) -> int:
        """Return the index up to which writes may be acknowledged."""


class LocalDisk:
    """The mode `local`: acknowledge a write once it is durable on the leader.

    A failover can lose acknowledged writes.
    """

    name = "local"

    def acknowledged(self, progress: AckProgress) -> int:
        """Return the leader's last durable index, or the commit index if that is higher."""
        return max(progress.match.get(progress.own_id, 0), progress.commit)


class Majority:
    """The mode `majority`: acknowledge a write once it is committed.

    The write then survives the failure of any minority of the voters.
    """

    name = "majority"

    def acknowledged(self, progress: AckProgress) -> int:
        """Return the commit index."""
        return progress.commit


class AllVoters:
    """The mode `all`: acknowledge a write once it is committed and durable on every voter.

    While one voter is down, no new write is acknowledged.
    """

    name = "all"

    def acknowledged(self, progress: AckProgress) -> int:
        """Return the index that every voter has, at most the commit index."""
        reached = [progress.match.get(voter, 0) for voter in progress.voters]
        return min([progress.commit, *reached])


def find_ack_mode(name: str) -> AckMode:
    """Return the ack mode named `local`, `majority` or `all`.

    `replica` is an alias of `majority`. Raises KeyError for any other name.
    """
    modes: dict[str, AckMode] = {
        "local": LocalDisk(),
        "majority": Majority(),
        "replica": Majority(),
        "all": AllVoters(),
    }
    return modes[name]
