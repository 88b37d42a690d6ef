"""All exceptions of this package.

The class of an exception says what a caller can do next. A broken invariant of the algorithm is a
failed assertion instead: the node must stop.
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
    """The settings contradict themselves; nothing was started."""


class InvalidNameError(SettingsError, ValueError):
    """The name of a node or of a group is not 1 to 255 bytes of UTF-8."""


class UnknownSemanticsError(ReplicationError):
    """The state machine version on disk is newer than this program supports.

    Nothing was started. Run the newer program again: an older one cannot apply such a log.
    """


class CorruptionError(ReplicationError):
    """Two logs that must be equal are not. The node must stop and cannot repair this.

    The reason is one of these: equal index and term with different checksums, a conflict at or
    below the commit index, or two leaders in one term. A disk, a memory or a peer is at fault.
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
    """The bytes are not a message of this version. Close the connection; the node can go on."""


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

    To replace an active leader, call `RaftNode.transfer_leadership` on that leader.
    """


class TransferInProgressError(RefusedError):
    """Leadership is being transferred; proposals are refused until that has ended."""


class BacklogFullError(RefusedError):
    """Backpressure: too many proposed bytes are uncommitted; retry when some are committed."""


class ReadBacklogFullError(RefusedError):
    """Backpressure: too many reads await confirmation; retry when some are answered."""


class ProposalMismatchError(RefusedError):
    """The batch has a wrong index or term, or a stale timestamp. Make a new one."""


class UnreadableBatchError(RefusedError):
    """No peer could decode the batch: it is too large, out of range, or has a wrong checksum."""


class MembershipRefusedError(RefusedError):
    """The membership change is not possible; the message says why."""


class ChangeInProgressError(MembershipRefusedError):
    """An earlier change is not committed yet. Raft allows one at a time (dissertation 4.1)."""
