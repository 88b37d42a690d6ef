"""The view that a node has of its cluster."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

import vaylix_replication

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_node.internal.raft.status import DriverStatus


class Role(StrEnum):
    """The role of a node.

    The `LEADER` orders all commands. A `CANDIDATE` is a voter that is trying to be elected, and any
    other voter is a `FOLLOWER`. A `JOINING` node is not in a cluster yet, or is a member that does
    not vote yet. A `STOPPED` node has not started, or no longer runs.
    """

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    JOINING = "joining"
    STOPPED = "stopped"


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """One node's view of the cluster. It can take a few election timeouts to show a partition.

    `term` is Raft's election counter, and `voters` has the ids of the members that vote.
    `has_majority` says that this node leads, or has heard from a leader within two election
    timeouts. That implies a majority, since a leader that cannot reach one steps down. On a leader,
    `lag` has the number of committed log entries that each other member has not confirmed. It
    changes with each write, so `==` on two statuses ignores it.
    """

    role: Role
    term: int = 0
    leader: str | None = None
    voters: tuple[str, ...] = ()
    has_majority: bool = False
    lag: Mapping[str, int] = field(default_factory=dict, compare=False)


def read_status(driver: DriverStatus) -> Status:
    """Return the status of a node that runs."""
    raft = driver.raft
    if raft is None:
        return Status(role=Role.JOINING)
    voters = raft.configuration.voters
    if driver.is_leader:
        role = Role.LEADER
    elif driver.node_id not in voters:
        role = Role.JOINING
    else:
        role = Role.FOLLOWER if raft.role is vaylix_replication.Role.FOLLOWER else Role.CANDIDATE
    # A node without a vote starts no election, so it may still name a silent leader.
    is_recent = raft.contact_ticks <= 2 * driver.election_ticks_min
    return Status(
        role=role,
        term=raft.term,
        leader=raft.leader_id,
        voters=voters,
        has_majority=driver.is_leader or (raft.leader_id is not None and is_recent),
        lag={peer.node_id: max(0, raft.commit - peer.match) for peer in raft.peers},
    )
