"""Snapshots between nodes: those of this node for others, and those that come from a leader.

A member whose next entries are gone from the log gets the newest snapshot, in chunks, in the form
that `vaylix_storage` gives it: decrypted by the sender, encrypted again by the receiver.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import msgspec

import vaylix_replication
from vaylix_server.state.recovery import restore_beside
from vaylix_server.state.sections import find_entry
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_replication import SnapshotChunk, SnapshotMeta
    from vaylix_server.state.machine import StateMachine
    from vaylix_storage.backend import IncomingSnapshot, SnapshotTransfer, Storage

__all__ = ["CHUNKS_MAX", "CHUNK_BYTES", "Transfers"]

# Small enough that clients do not notice how one is read and sent.
CHUNK_BYTES = 256 * 1024
# Chunks that have arrived and may wait for the disk.
CHUNKS_MAX = 8
_COMPLETE_MAX = 2


class Transfers:
    """A `vaylix_replication.SnapshotReader`, and the receiving side.

    Sending runs on the loop's thread, receiving on the log thread.
    """

    def __init__(self, storage: Storage, warn: Callable[[str], None]) -> None:
        assert storage.group_snapshots is not None
        self._loop = asyncio.get_running_loop()
        self._storage = storage
        self._port = storage.group_snapshots
        self._warn = warn
        # What is being sent, by the id of the snapshot. An open one outlives its removal.
        self._sent: dict[bytes, tuple[SnapshotMeta, SnapshotTransfer]] = {}
        # One that could not be read, which is not tried again.
        self._unreadable = b""
        # What arrives, and what has arrived whole: the next one may do so before the first is
        # installed, and one that the core does not want any more never is.
        self._incoming: IncomingSnapshot | None = None
        self._complete: dict[SnapshotMeta, IncomingSnapshot] = {}

    # Sending

    def latest(self) -> SnapshotMeta | None:
        """Return the newest snapshot that a node of this cluster has taken, None without one."""
        try:
            transfer = self._port.open_transfer()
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
            self._warn(f"the snapshot for another node cannot be read: {error}")
            return None
        return self._sent[snapshot_id][0] if snapshot_id in self._sent else None

    def read(self, meta: SnapshotMeta, offset_bytes: int, bytes_max: int) -> bytes | None:
        """Return a chunk of a snapshot, None when it is not sent any more."""
        if meta.snapshot_id not in self._sent:
            return None
        _, transfer = self._sent[meta.snapshot_id]
        try:
            return transfer.read(offset_bytes, bytes_max)
        except StorageError as error:
            self._warn(f"the snapshot for another node cannot be read: {error}")
            self._unreadable = meta.snapshot_id
            del self._sent[meta.snapshot_id]
            transfer.close()
            return None

    def end(self) -> None:
        """Close what was sent: no other node receives a snapshot now."""
        for _, transfer in self._sent.values():
            transfer.close()
        self._sent.clear()

    def _describe(self, transfer: SnapshotTransfer) -> SnapshotMeta | None:
        source = self._storage.snapshots.open_current()
        assert source is not None
        try:
            entry = find_entry(source)
        finally:
            source.close()
        if entry is None:
            return None
        meta = msgspec.msgpack.decode(entry, type=vaylix_replication.SnapshotMeta)
        if meta.index != transfer.index:
            # Another one has just replaced it.
            return None
        return msgspec.structs.replace(
            meta, snapshot_id=transfer.transfer_id, size_bytes=transfer.size_bytes
        )

    # Receiving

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

    def install(self, meta: SnapshotMeta) -> None:
        """Make a snapshot that has arrived the beginning of the log."""
        self._port.install(self._complete.pop(meta))

    def load(
        self,
        done: Callable[[StateMachine | Exception], None],
        *,
        turn_seconds: float,
        now: Callable[[], float],
    ) -> None:
        """Build the state of the newest snapshot beside the one in use; yields to the loop."""
        steps = restore_beside(self._storage)

        def step() -> None:
            began = now()
            try:
                while now() - began < turn_seconds:
                    state = next(steps)
                    if state is not None:
                        done(state)
                        return
            except Exception as error:  # noqa: BLE001 - the caller stops the node.
                done(error)
                return
            self._loop.call_soon(step)

        step()
