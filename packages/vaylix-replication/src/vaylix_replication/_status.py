"""What a node reports about itself.

A *tick* is one call of `RaftNode.tick`.
"""

from enum import IntEnum
from typing import Final

import msgspec

from vaylix_replication._configuration import Configuration


class Role(IntEnum):
    """The role of a node. A learner is a follower without a vote."""

    FOLLOWER = 0
    # Asks whether it could win an election, without a new term (Ongaro's Raft dissertation, 9.6).
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


class ProgressMode(IntEnum):
    """How the leader sends to a member.

    PROBE searches for the last entry that both logs share. REPLICATE streams new entries without
    waiting for each reply. SNAPSHOT sends a snapshot, since the entries that the member needs are
    compacted.
    """

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


# Reading a member of an enum is slow in Python 3.11.
FOLLOWER: Final = Role.FOLLOWER
LEADER: Final = Role.LEADER
PROBE: Final = ProgressMode.PROBE


class PeerStatus(msgspec.Struct, frozen=True):
    """What a leader knows about another member.

    `contact_ticks` counts the ticks since the member's last reply. `match` is the last index that
    the member has acknowledged. The `snapshot_` fields are 0 unless the member is receiving a
    snapshot. If the leader has found in this term that the member has lost entries which it had
    acknowledged, `lost_index` is the last of them; otherwise it is 0.
    """

    node_id: str
    match: int
    mode: ProgressMode
    contact_ticks: int
    snapshot_index: int = 0
    snapshot_bytes: int = 0
    snapshot_received_bytes: int = 0
    lost_index: int = 0


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a node, for operators. `peers` is empty unless the node is the leader."""

    role: Role
    term: int
    vote: str | None
    leader_id: str | None
    commit: int
    applied: int
    durable_index: int
    last_index: int
    first_index: int
    time_ms: int
    configuration: Configuration
    configuration_index: int
    # The state machine version as of the last applied entry.
    semantics_version: int
    # The index at which the log switches to a state machine version that this node does not
    # support. The node applies nothing from there on. None if there is no such switch.
    semantics_barrier: int | None
    receives_snapshot: bool
    # On a leader: the voter to which it is transferring leadership, if any.
    transferee: str | None
    peers: tuple[PeerStatus, ...]
    # On a follower: ticks since the last message from its leader.
    contact_ticks: int = 0
    # The highest commit index that an append or a snapshot from a leader has stated. This node may
    # not have that entry yet.
    leader_commit: int = 0
    # The index of an entry that this node has acknowledged but no longer holds, as a leader's
    # heartbeat has shown; otherwise 0.
    lost_index: int = 0
