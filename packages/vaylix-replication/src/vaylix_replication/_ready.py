"""The work that a node hands to its driver: the value that `RaftNode.ready` returns.

The *driver* is the program that calls `RaftNode` and does its disk and network I/O.
"""

import msgspec

from vaylix_replication._batch import Batch
from vaylix_replication.messages import Message
from vaylix_replication.ports import HardState, SnapshotMeta

# Where a message goes, and the message.
Outgoing = tuple[str, Message]


class Write(msgspec.Struct, frozen=True, kw_only=True):
    """Changes that the driver must make on disk.

    Carry out the fields in this order: `install`, `truncate_after`, `batches`, `hard_state`.
    `index` and `term` are those of the last log entry afterwards. When all changes are durable,
    pass both to `RaftNode.persisted`, once for each write and in the order of the writes.
    """

    index: int
    term: int
    # Store this term, vote and commit index in place of the previous ones.
    hard_state: HardState
    # Replace the log and the application's state by this snapshot, which the driver has already
    # received and verified.
    install: SnapshotMeta | None = None
    # Remove all entries after this index from the log.
    truncate_after: int | None = None
    # Append these to the log.
    batches: tuple[Batch, ...] = ()


class SnapshotChunk(msgspec.Struct, frozen=True):
    """A chunk of a snapshot to store. Offset 0 begins a new file and replaces an unfinished one.

    After the last chunk the driver verifies the file and calls `RaftNode.snapshot_received`.
    """

    meta: SnapshotMeta
    offset_bytes: int
    data: bytes

    @property
    def is_last(self) -> bool:
        """Whether this chunk completes the file."""
        return self.offset_bytes + len(self.data) == self.meta.size_bytes


class ReadState(msgspec.Struct, frozen=True):
    """Permission to answer the read that `RaftNode.read_index` was given as `context`.

    Answer the read from the application's state, to which the log is applied at least up to
    `index`. If the application's data expires, evaluate the read at `time_ms`, or at the timestamp
    of the newest applied batch if that is later. `time_ms` is on the clock that stamps batches. A
    majority of the voters has learned that time, and no batch after `index` has an earlier
    timestamp.
    """

    context: int
    index: int
    time_ms: int


class Ready(msgspec.Struct, frozen=True, kw_only=True):
    """New work for the driver.

    Handle the fields in this order: `messages`, `snapshot_chunks`, `write`, `messages_after_write`,
    `committed`, and the reads.
    """

    # To be made durable, and then reported to `RaftNode.persisted`.
    write: Write | None
    # Pairs of recipient and message, to be sent immediately.
    messages: list[Outgoing]
    # To be sent when `write` and the writes of every earlier `Ready` are durable.
    messages_after_write: list[Outgoing]
    # To be applied, in order; then pass the last index to `RaftNode.applied`.
    committed: tuple[Batch, ...]
    # Reads that may be answered now.
    reads: list[ReadState]
    # The `context` of each `RaftNode.read_index` call whose read must not be answered, because the
    # leader has lost its leadership, has rejected the read, or has not replied in time.
    reads_dropped: list[int]
    # Parts of a snapshot from the leader, to be stored in order.
    snapshot_chunks: list[SnapshotChunk]
