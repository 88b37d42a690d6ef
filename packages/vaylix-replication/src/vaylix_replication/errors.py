"""All exceptions of this package.

The class of an exception says what a caller can do next. A broken invariant of the algorithm is a
failed assertion instead: the node must stop.

A *group* is one Raft cluster.
"""

from __future__ import annotations

__all__ = [
    "BacklogFullError",
    "ChangeInProgressError",
    "CorruptionError",
    "DivergedPeerError",
    "ForeignMessageError",
    "InvalidNameError",
    "LeaderHeardError",
    "MalformedMessageError",
    "MembershipRefusedError",
    "NotLeaderError",
    "NotReadyError",
    "ProposalMismatchError",
    "ReadBacklogFullError",
    "RefusedError",
    "ReplicationError",
    "SettingsError",
    "TransferInProgressError",
    "UnknownSemanticsError",
    "UnreadableBatchError",
]


class ReplicationError(Exception):
    """Base of all exceptions of this package."""

    def __init__(self, message: str = "") -> None:
        super().__init__(message)


class SettingsError(ReplicationError):
    """The `Settings` are invalid, or do not allow the `RaftNode` call that was made."""


class InvalidNameError(SettingsError, ValueError):
    """The name of a node or of a group is not 1 to 255 bytes of UTF-8."""


class UnknownSemanticsError(ReplicationError):
    """The state machine version on disk is newer than this program supports.

    Nothing was started. Run the newer program again: an older one cannot apply such a log.
    """


class CorruptionError(ReplicationError):
    """Two logs that must be equal are not. The node must stop and cannot repair this.

    The reason is one of these: equal index and term with different checksums, a leader's entry that
    differs from one that this node has committed, or two leaders in one term. A disk, a memory or a
    peer is at fault.
    """


class DivergedPeerError(CorruptionError):
    """The member `node_id` has committed entries that this leader lacks.

    Unlike after another `CorruptionError`, this node may go on: it has ignored the member's reply.
    The leader's next append shows the conflict to that member, which then stops.
    """

    def __init__(self, node_id: str) -> None:
        super().__init__(f"{node_id} acknowledges more than this leader has")
        self.node_id = node_id


class ForeignMessageError(ReplicationError):
    """The message is not for this group, or claims to come from this node; it changed nothing."""


class MalformedMessageError(ReplicationError):
    """The received bytes are not a valid message in the encoding that this package supports.

    The caller should close the connection that they came from. The node can keep running.
    """


class RefusedError(ReplicationError):
    """The request was refused before it changed anything. It can be repeated, on any node."""


class NotLeaderError(RefusedError):
    """Only the leader can do this. `leader_id` is the leader, or None if it is not known."""

    def __init__(self, leader_id: str | None) -> None:
        super().__init__(f"not the leader; the leader is {leader_id or 'not known'}")
        self.leader_id = leader_id


class NotReadyError(RefusedError):
    """The leader has not yet committed an entry of its own term; try again shortly."""


class LeaderHeardError(RefusedError):
    """`campaign` is refused, since a leader may still be active.

    This node has heard from a leader, or has restarted, within the minimum election timeout. To
    replace an active leader, call `RaftNode.transfer_leadership` on that leader.
    """


class TransferInProgressError(RefusedError):
    """Leadership is being transferred; proposals are refused until that has ended."""


class BacklogFullError(RefusedError):
    """With this batch, the uncommitted batches would exceed `Settings.uncommitted_bytes_max`.

    This is backpressure: propose again when earlier batches are committed.
    """


class ReadBacklogFullError(RefusedError):
    """`Settings.reads_waiting_max` reads of `RaftNode.read_index` are already pending.

    This is backpressure: request the read again when earlier reads are answered.
    """


class ProposalMismatchError(RefusedError):
    """The proposed batch does not fit the end of the leader's log, or has a reserved kind.

    Make a new batch that begins at `RaftNode.next_index`, has `RaftNode.term`, and has a timestamp
    of at least `RaftNode.time_ms`. Its kind must not be CONFIGURATION or SEMANTICS.
    """


class UnreadableBatchError(RefusedError):
    """The proposed batch was refused, since no peer could decode it.

    Its payload exceeds 16 MiB, its `count`, `kind` or `timestamp_ms` is out of range, or its
    checksum is wrong.
    """


class MembershipRefusedError(RefusedError):
    """The membership change is not possible; the message says why."""


class ChangeInProgressError(MembershipRefusedError):
    """An earlier change of the membership or of the state machine version is not committed yet.

    Only one change may be in progress at a time (Ongaro's Raft dissertation, 4.1).
    """
