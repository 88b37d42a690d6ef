"""Ack modes: up to which index writes may be acknowledged. They never change what is committed.

An ack mode is any object with a `name` and the method of `AckMode`; the kit in
`vaylix_replication.testing` checks the contract.
"""

from collections.abc import Mapping
from typing import Protocol

import msgspec


class AckProgress(msgspec.Struct, frozen=True, kw_only=True):
    """How far the log is replicated: the input of an `AckMode`.

    `match` has, by node id, the last index that is durable on each member. A member that it lacks
    counts as 0. `commit` is the commit index.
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
    """`local`: the write is durable on the leader. A failover can lose acknowledged writes."""

    name = "local"

    def acknowledged(self, progress: AckProgress) -> int:
        """Return the index up to which the leader's log is durable."""
        return max(progress.match.get(progress.own_id, 0), progress.commit)


class Majority:
    """`majority`: the write is committed. It survives the failure of any minority."""

    name = "majority"

    def acknowledged(self, progress: AckProgress) -> int:
        """Return the commit index."""
        return progress.commit


class AllVoters:
    """`all`: the write is committed and on every voter. One dead voter blocks every ack."""

    name = "all"

    def acknowledged(self, progress: AckProgress) -> int:
        """Return the index that every voter has, at most the commit index."""
        reached = [progress.match.get(voter, 0) for voter in progress.voters]
        return min([progress.commit, *reached])


def find_ack_mode(name: str) -> AckMode:
    """Return the mode of this name; `replica` is `majority`. Raises KeyError for others."""
    modes: dict[str, AckMode] = {
        "local": LocalDisk(),
        "majority": Majority(),
        "replica": Majority(),
        "all": AllVoters(),
    }
    return modes[name]
