"""The work that a node hands to its driver: the value that `RaftNode.ready` returns."""

import msgspec

from vaylix_replication._batch import Batch
from vaylix_replication.messages import Message
from vaylix_replication.ports import HardState, SnapshotMeta

# Where a message goes, and the message.
Outgoing = tuple[str, Message]


class Write(msgspec.Struct, frozen=True, kw_only=True):
    """One unit of writing, in this order: install, truncate, append, hard state.

    `index` and `term` are the end of the log afterwards. When all of it is durable, pass them to
    `RaftNode.persisted`, once for each write and in the order of the writes.
    """

    index: int
    term: int
    hard_state: HardState
    # Replace log and state by this snapshot, which has been received and verified.
    install: SnapshotMeta | None = None
    # Truncate everything after this index.
    truncate_after: int | None = None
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
    """The read `context` may now be answered from the applied state.

    `time_ms` decides what has expired; a majority knows it, and no batch after `index` has an
    earlier one. If the newest applied batch has a later timestamp, that one applies.
    """

    context: int
    index: int
    time_ms: int


class Ready(msgspec.Struct, frozen=True, kw_only=True):
    """New work for the driver. "The driver's duties" in replication.md gives the order."""

    write: Write | None
    # To be sent immediately.
    messages: list[Outgoing]
    # To be sent when this write and every earlier one are durable.
    messages_after_write: list[Outgoing]
    # To be applied, in order; then pass the last index to `RaftNode.applied`.
    committed: tuple[Batch, ...]
    reads: list[ReadState]
    # Reads that will not be answered: leadership was lost, or the leader rejected them.
    reads_dropped: list[int]
    snapshot_chunks: list[SnapshotChunk]
