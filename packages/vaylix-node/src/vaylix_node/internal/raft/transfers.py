"""Snapshots between nodes: those of this node for others, and those that come from a leader.

A member whose next entries are gone from the log gets the newest snapshot, in chunks, in the form
that `vaylix_storage` gives it: decrypted by the sender, encrypted again by the receiver.

A receiver refuses a snapshot that its memory or its disk cannot take. It then answers no chunk for
a while, which is all that a leader of any release needs to know.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import TYPE_CHECKING, Final, Self

import msgspec

from vaylix_node.internal.raft.log import decode_snapshot_meta
from vaylix_node.internal.system.constants import ENTRY
from vaylix_storage.backend import MeasuredSnapshot
from vaylix_storage.errors import StorageError
from vaylix_storage.internal import lacks_descriptors

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from vaylix_replication import SnapshotChunk, SnapshotMeta
    from vaylix_storage.backend import IncomingSnapshot, SnapshotTransfer, Storage


# Small enough that clients do not notice how one is read and sent.
CHUNK_BYTES = 256 * 1024
_COMPLETE_MAX = 2
# The pause after a refusal is so many times as long as the attempt took, within these bounds.
_PAUSE_FACTOR: Final = 10
PAUSE_SECONDS_MIN: Final = 5.0
_PAUSE_SECONDS_MAX: Final = 300.0


class Failure(msgspec.Struct, frozen=True):
    """Why the snapshot or the log that ends with entry `index` could not be sent or received."""

    index: int
    reason: str
    # Whether only a file descriptor was lacking.
    is_shortage: bool = False

    @classmethod
    def of(cls, index: int, error: Exception) -> Self:
        """Leave out the remedy of the storage, which is for a node without a state in memory."""
        remedy = error.remedy if isinstance(error, StorageError) else None
        return cls(index, str(error).removesuffix(f" ({remedy})"), lacks_descriptors(error))


class NoMemoryError(StorageError):
    """The memory limit has no room for the state of a snapshot."""


class Transfers:
    """A `vaylix_replication.SnapshotReader`, and the receiving side.

    Sending runs on the loop's thread, receiving on the log thread. `find_shortage` gets the bytes
    and keys of a state, and returns why memory has no room for it beside the present one.
    """

    def __init__(self, storage: Storage, find_shortage: Callable[[int, int], str | None]) -> None:
        assert storage.group_snapshots is not None
        self._loop = asyncio.get_running_loop()
        self._storage = storage
        self._port = storage.group_snapshots
        self.find_shortage = find_shortage
        # What is being sent, by the id of the snapshot. An open one outlives its removal.
        self._sent: dict[bytes, tuple[SnapshotMeta, SnapshotTransfer]] = {}
        self._is_withheld = False
        # One that could not be read, which is not tried again.
        self._unreadable = b""
        self._damage: Failure | None = None
        # The last refusal, until a snapshot arrives whole.
        self.refusal: Failure | None = None
        self._begun_at = self._pause_end = 0.0
        # Id, bytes and keys of what has arrived last, so that it is refused again at once.
        self._measured = (b"", 0, 0)
        # What arrives, and what has arrived whole: the next one may do so before the first is
        # installed, and one that the core does not want any more never is.
        self._incoming: IncomingSnapshot | None = None
        self._complete: dict[SnapshotMeta, IncomingSnapshot] = {}

    # Sending

    @property
    def damage(self) -> Failure | None:
        """Why the newest snapshot could not be read; None once another has replaced it."""
        damage = self._damage
        return damage if damage is not None and damage.index == self.current_index else None

    @property
    def current_index(self) -> int:
        """The last entry of the newest snapshot; 0 without one."""
        current = self._storage.snapshots.current
        return 0 if current is None else current.index

    def latest(self) -> SnapshotMeta | None:
        """Return the newest snapshot that a node of this cluster has taken, None without one."""
        index, transfer = self.current_index, None
        try:
            transfer = None if self._is_withheld else self._port.open_transfer()
            if transfer is None:
                return None
            snapshot_id = transfer.transfer_id
            if snapshot_id not in self._sent and snapshot_id != self._unreadable:
                meta = self._describe(transfer)
                if meta is not None:
                    self._sent[snapshot_id] = (meta, transfer)
                    return meta
            transfer.close()
        except StorageError as error:
            self._damage = Failure.of(index, error)
            if transfer is not None:
                transfer.close()
            return None
        return self._sent[snapshot_id][0] if snapshot_id in self._sent else None

    def read(self, meta: SnapshotMeta, offset_bytes: int, bytes_max: int) -> bytes | None:
        """Return a chunk of a snapshot, None when it is not sent any more."""
        if meta.snapshot_id not in self._sent:
            return None
        if offset_bytes == 0 and meta.index < self.current_index:
            # The member begins anew, so it gets the newer one.
            return None
        _, transfer = self._sent[meta.snapshot_id]
        try:
            return transfer.read(offset_bytes, bytes_max)
        except StorageError as error:
            if meta.index == self.current_index:
                self._damage = Failure.of(meta.index, error)
                self._unreadable = meta.snapshot_id
            del self._sent[meta.snapshot_id]
            transfer.close()
            return None

    def end(self, wanted: Collection[int]) -> None:
        """Close the snapshots that end with none of these entries; a removed one holds space."""
        for meta, transfer in tuple(self._sent.values()):
            if meta.index not in wanted:
                transfer.close()
                del self._sent[meta.snapshot_id]

    def withhold(self) -> None:
        """Send no snapshot from now on, since the state of this node may be wrong."""
        self._is_withheld = True
        self.end(())

    def close(self) -> None:
        """Close all files, once the log thread has ended."""
        self.end(())
        self.discard()

    def _describe(self, transfer: SnapshotTransfer) -> SnapshotMeta | None:
        source = self._storage.snapshots.open_current()
        assert source is not None
        with closing(source):
            section, entry = next(iter(source.chunks()), ("", b""))
        if section != ENTRY:
            # A standalone server has taken it.
            return None
        meta = decode_snapshot_meta(entry)
        if meta.index != transfer.index:
            # Another one has just replaced it.
            return None
        return msgspec.structs.replace(
            meta, snapshot_id=transfer.transfer_id, size_bytes=transfer.size_bytes
        )

    # Receiving

    @property
    def is_pausing(self) -> bool:
        """Whether chunks are to be ignored, since a snapshot was refused a moment ago."""
        return self._loop.time() < self._pause_end

    def note_stored(self, chunk: SnapshotChunk, outcome: object) -> None:
        """Record what `store` has returned or raised; on the loop's thread."""
        now = self._loop.time()
        if chunk.offset_bytes == 0:
            self._begun_at = now
        if outcome is True:
            self.refusal = None
        elif isinstance(outcome, Exception):
            self.refusal = Failure.of(chunk.meta.index, outcome)
            pause = _PAUSE_FACTOR * (now - self._begun_at)
            self._pause_end = now + min(max(pause, PAUSE_SECONDS_MIN), _PAUSE_SECONDS_MAX)

    def store(self, chunk: SnapshotChunk) -> bool:
        """Store a chunk; return whether it was the last one of a snapshot that is whole.

        Raises StorageError, after which the transfer must start again.
        """
        if chunk.offset_bytes == 0:
            if self._incoming is not None:
                self._incoming.abandon()
            self._incoming = self._port.receive()
        incoming = self._incoming
        if incoming is None:
            return False
        try:
            incoming.add(chunk.data)
            self._check_memory(chunk.meta.snapshot_id, incoming)
        except StorageError:
            self._incoming = None
            incoming.abandon()
            raise
        if not chunk.is_last:
            return False
        self._incoming = None
        if incoming.info is None:
            incoming.abandon()
            return False
        self._complete[chunk.meta] = incoming
        while len(self._complete) > _COMPLETE_MAX:
            self._complete.pop(next(iter(self._complete))).abandon()
        return True

    def _check_memory(self, snapshot_id: bytes, incoming: IncomingSnapshot) -> None:
        if not isinstance(incoming, MeasuredSnapshot):
            return
        measured = (snapshot_id, incoming.plain_bytes, incoming.item_count)
        if snapshot_id == self._measured[0]:
            measured = max(measured, self._measured)
        self._measured = measured
        shortage = self.find_shortage(*measured[1:])
        if shortage is not None:
            raise NoMemoryError(shortage)

    def discard(self) -> None:
        """Remove what has arrived and was not installed."""
        unused = (self._incoming, *self._complete.values())
        self._incoming, self._complete = None, {}
        for incoming in unused:
            if incoming is not None:
                incoming.abandon()

    def install(self, meta: SnapshotMeta) -> None:
        """Make a snapshot that has arrived the beginning of the log; repeat it after an error."""
        self._port.install(self._complete[meta])
        del self._complete[meta]
