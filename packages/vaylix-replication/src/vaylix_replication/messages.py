"""The messages between nodes, and their encoding.

A message is a msgspec Struct laid out as an array with a numeric tag; on the wire it follows one
byte that names the version of the encoding:

    0x01 | MessagePack array: tag, cluster_id, sender, term, fields of the kind in order

Every message carries the group, its sender and the sender's term. It does not name its recipient,
because the same append goes to several peers and is encoded once. Decoding checks types, ranges and
lengths before anything is built, and the checksum of every batch.

The leader numbers its rounds of heartbeats, and a reply repeats the `round` of its request. A
*batch* is a run of log entries with one timestamp, and `time_ms` is on the clock of those
timestamps. `semantics_version_max` is the newest version of the application's rules for applying
entries that the sender reports as supported. "Dissertation" is Diego Ongaro's "Consensus: Bridging
Theory and Practice".
"""

from typing import Annotated, Final

import msgspec

from vaylix_replication._batch import Batch, Identifier, Number, check_name
from vaylix_replication._batch_rules import check_batches
from vaylix_replication._limits import BATCHES_MAX, CHUNK_BYTES_MAX
from vaylix_replication.errors import InvalidNameError, MalformedMessageError
from vaylix_replication.ports import SnapshotMeta

__all__ = [
    "Append",
    "AppendReply",
    "Heartbeat",
    "HeartbeatReply",
    "InstallSnapshot",
    "InstallSnapshotReply",
    "Message",
    "PreVote",
    "PreVoteReply",
    "ReadIndex",
    "ReadIndexReply",
    "TimeoutNow",
    "Vote",
    "VoteReply",
    "decode_message",
    "encode_message",
]

_VERSION = b"\x01"


class _Message(
    msgspec.Struct,
    frozen=True,
    array_like=True,
    forbid_unknown_fields=True,
    gc=False,
    kw_only=True,
):
    cluster_id: Identifier
    sender: Identifier
    term: Number


class PreVote(_Message, frozen=True, tag=1, kw_only=True):
    """Ask whether the recipient would vote for the sender in `term` (dissertation 9.6).

    `last_index` and `last_term` are those of the last entry in the sender's log.
    """

    last_index: Number
    last_term: Number


class PreVoteReply(_Message, frozen=True, tag=2, kw_only=True):
    """The reply to `PreVote`.

    If it is granted, `term` is the term that was asked for. Otherwise it is the sender's own.
    """

    granted: bool


class Vote(_Message, frozen=True, tag=3, kw_only=True):
    """Ask for a vote in `term`.

    `last_index` and `last_term` are those of the last entry in the sender's log. `forced` is true
    if the election is part of a leader transfer. The recipient then considers the request even if
    it has recently heard from a leader.
    """

    last_index: Number
    last_term: Number
    forced: bool


class VoteReply(_Message, frozen=True, tag=4, kw_only=True):
    """The reply to `Vote`. A vote is granted only once it is on the sender's disk.

    `time_ms` is the latest time that the sender knows. A new leader continues from the latest
    `time_ms` among its votes, so that its time is not before one that those voters have confirmed
    for earlier leaders.
    """

    granted: bool
    time_ms: Number


class Append(_Message, frozen=True, tag=5, kw_only=True):
    """Asks a follower to append `batches` after its entry `prev_index`.

    If that entry matches `prev_term` and `prev_checksum`, both logs are equal up to it. `round` is
    the leader's current heartbeat round; `commit` is its commit index, and `time_ms` the latest
    time that it knows.
    """

    prev_index: Number
    prev_term: Number
    prev_checksum: Number
    batches: Annotated[tuple[Batch, ...], msgspec.Meta(max_length=BATCHES_MAX)]
    commit: Number
    round: Number
    time_ms: Number


class AppendReply(_Message, frozen=True, tag=6, kw_only=True):
    """The reply to `Append`.

    Accepted: the sender's log equals the leader's up to `index`, and is durable up to there.

    Rejected: the logs differ at `index`, the `prev_index` of the request. `hint_index` is the
    highest index at which they may still be equal, and `hint_term` is the term of the sender's
    entry there.
    """

    accepted: bool
    index: Number
    round: Number
    semantics_version_max: Number
    hint_index: Number = 0
    hint_term: Number = 0


class Heartbeat(_Message, frozen=True, tag=7, kw_only=True):
    """Tells a follower that the sender still leads, and how far the log is committed.

    `commit` is a committed index that the recipient has acknowledged. `commit_term` is the term of
    that entry, so that the recipient can check that it holds the same one.
    """

    commit: Number
    commit_term: Number
    round: Number
    time_ms: Number


class HeartbeatReply(_Message, frozen=True, tag=8, kw_only=True):
    """Confirms that the sender knew no newer term when it received the heartbeat of `round`.

    It says nothing about which entries are durable at the sender.
    """

    round: Number
    semantics_version_max: Number


class InstallSnapshot(_Message, frozen=True, tag=9, kw_only=True):
    """Carries the bytes of the snapshot `meta` from `offset_bytes` on, from leader to follower.

    With empty `data`, it asks how many bytes of that snapshot the follower has received.
    """

    meta: SnapshotMeta
    offset_bytes: Number
    data: Annotated[bytes, msgspec.Meta(max_length=CHUNK_BYTES_MAX)]
    round: Number
    time_ms: Number


class InstallSnapshotReply(_Message, frozen=True, tag=10, kw_only=True):
    """The sender has `received_bytes` of the snapshot and wants what follows.

    `index` and `snapshot_id` name the snapshot, as in `InstallSnapshot.meta`. A complete snapshot
    is acknowledged by an `AppendReply` once it is installed and durable.
    """

    index: Number
    snapshot_id: Annotated[bytes, msgspec.Meta(max_length=64)]
    received_bytes: Number
    round: Number
    semantics_version_max: Number


class TimeoutNow(_Message, frozen=True, tag=11, kw_only=True):
    """Start an election immediately: the sender transfers leadership (dissertation 3.10)."""


class ReadIndex(_Message, frozen=True, tag=12, kw_only=True):
    """A follower asks which index it must apply before a linearizable read (dissertation 6.4).

    `question` is the request id. The sender never reuses one, not even after a restart.
    """

    question: Number


class ReadIndexReply(_Message, frozen=True, tag=13, kw_only=True):
    """The reply to the `ReadIndex` with the same `question`.

    If `granted`, the follower may answer its read once it has applied the log up to `index`.
    Otherwise it drops the read. For `time_ms`, see `ReadState`.
    """

    question: Number
    granted: bool
    index: Number
    time_ms: Number


Message = (
    PreVote
    | PreVoteReply
    | Vote
    | VoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | InstallSnapshotReply
    | TimeoutNow
    | ReadIndex
    | ReadIndexReply
)

# Built once: compiling these types takes far longer than decoding a message.
_DECODER: Final[msgspec.msgpack.Decoder[Message]] = msgspec.msgpack.Decoder(Message)


def encode_message(message: Message) -> bytes:
    """Return the bytes of a message, without any framing."""
    return _VERSION + msgspec.msgpack.encode(message)


def decode_message(data: bytes) -> Message:
    """Decode one message; raises `MalformedMessageError` for any other bytes."""
    if data[:1] != _VERSION:
        raise MalformedMessageError("the message has an unsupported encoding version")
    try:
        message = _DECODER.decode(data[1:])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedMessageError(str(error)) from error
    if not (message.sender.isascii() and message.cluster_id.isascii()):
        _check_names(message)
    if type(message) is Append:
        check_batches(message.batches, message.prev_index, message.prev_term, message.term)
    return message


def _check_names(message: Message) -> None:
    """Reject non-ASCII names that are too long in bytes; the decoder counts characters."""
    try:
        check_name(message.sender)
        check_name(message.cluster_id)
    except InvalidNameError as error:
        raise MalformedMessageError(str(error)) from error
