"""Raft as a pure state machine: no clock, no socket, no thread, no disk, no randomness of its own.

`RaftNode` takes ticks, messages and requests, and returns in a `Ready` what must be written, sent
and applied. The program around it, the *driver*, does that.

A *state machine version*, `semantics_version` in names, numbers the rules by which the application
applies entries. A log entry activates a new version, so that all nodes switch at the same index.
"Dissertation" refers to Diego Ongaro's dissertation on Raft.
"""

from __future__ import annotations

from vaylix_replication._ack_modes import AckMode, AckProgress, find_ack_mode
from vaylix_replication._batch import Batch, BatchKind
from vaylix_replication._configuration import (
    Configuration,
    Join,
    JoinAsLearner,
    Leave,
    Member,
    MemberKind,
    MembershipChange,
)
from vaylix_replication._node import RaftNode
from vaylix_replication._ready import ReadState, Ready, SnapshotChunk, Write
from vaylix_replication._settings import Restored, Settings
from vaylix_replication._status import PeerStatus, ProgressMode, Role, Status
from vaylix_replication.messages import Message, decode_message, encode_message
from vaylix_replication.ports import HardState, LogReader, SnapshotMeta, SnapshotReader

__all__ = [
    "AckMode",
    "AckProgress",
    "Batch",
    "BatchKind",
    "Configuration",
    "HardState",
    "Join",
    "JoinAsLearner",
    "Leave",
    "LogReader",
    "Member",
    "MemberKind",
    "MembershipChange",
    "Message",
    "PeerStatus",
    "ProgressMode",
    "RaftNode",
    "ReadState",
    "Ready",
    "Restored",
    "Role",
    "Settings",
    "SnapshotChunk",
    "SnapshotMeta",
    "SnapshotReader",
    "Status",
    "Write",
    "decode_message",
    "encode_message",
    "find_ack_mode",
]
