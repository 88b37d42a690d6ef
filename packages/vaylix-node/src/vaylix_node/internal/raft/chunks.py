"""The chunks of a leader's snapshot on their way to the disk."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.raft.transfers import Transfers
    from vaylix_node.internal.system.log_thread import Disk
    from vaylix_replication import RaftNode, SnapshotChunk, SnapshotMeta
    from vaylix_replication.messages import InstallSnapshot


# Chunks that have arrived and may wait for the disk.
_CHUNKS_MAX: Final = 8
# What a leader sends ahead of the replies: 4 MiB, the largest default send buffer of Linux.
INFLIGHT_CHUNKS_MAX: Final = 16
# Leaves room for the leader's probes.
_DEFERRED_MAX: Final = 2 * INFLIGHT_CHUNKS_MAX


class ChunkQueue:
    """Stores chunks in their order, and bounds those that wait. Used on the loop's thread only.

    `end` gets the outcome of a snapshot's last or failed chunk: True if it has arrived whole.
    `receive` gets the messages that were deferred, once there is room.
    """

    def __init__(
        self,
        transfers: Transfers,
        disk: Disk,
        *,
        end: Callable[[SnapshotMeta, object], None],
        receive: Callable[[InstallSnapshot], None],
    ) -> None:
        self._transfers = transfers
        self._disk = disk
        self._end = end
        self._receive = receive
        self._count = 0
        self._may_have_files = False
        self._deferred: list[InstallSnapshot] = []

    def admit(self, message: InstallSnapshot) -> bool:
        """Return whether the core may have this message now; if not, it is deferred or dropped."""
        if self._transfers.is_pausing:
            return False
        if self._count >= _CHUNKS_MAX:
            # A deferred message gets no reply yet, which is the backpressure on the leader.
            if len(self._deferred) < _DEFERRED_MAX:
                self._deferred.append(message)
            return False
        return True

    def add(self, chunk: SnapshotChunk) -> None:
        """Queue a chunk that the core has accepted."""
        self._count += 1
        self._may_have_files = True
        self._disk.submit(partial(self._transfers.store, chunk), partial(self._stored, chunk))

    def discard_abandoned(self, node: RaftNode) -> None:
        """Remove the files of the transfers that the core has given up."""
        if self._count or not self._may_have_files:
            return
        status = node.status()
        # Nothing counts as durable while the write that installs a snapshot is outstanding.
        if not status.receives_snapshot and status.durable_index:
            self._may_have_files = False
            # After a failure, the next snapshot or start removes the file.
            self._disk.submit(self._transfers.discard, lambda _outcome: None)

    def _stored(self, chunk: SnapshotChunk, outcome: object) -> None:
        self._count -= 1
        self._transfers.note_stored(chunk, outcome)
        if chunk.is_last or isinstance(outcome, Exception):
            self._end(chunk.meta, outcome)
        deferred, self._deferred = self._deferred, []
        for message in deferred:
            self._receive(message)
