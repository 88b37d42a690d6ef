"""What the backup reads from its node: snapshots, and the applied entries of the log."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from vaylix_node.internal.system.system_time import wall_ms
from vaylix_server.backups.continuous.files import CHUNK_BYTES, PlainSnapshot
from vaylix_storage.internal import with_revision
from vaylix_storage.logical_backup import BackupHeader
from vaylix_storage.offline.internal import SnapshotSender

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.snapshots.snapshotter import Snapshotter
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.write.write_path import WritePath
    from vaylix_storage import Batch, SnapshotMeta
    from vaylix_storage.backend import SnapshotTransfer, Storage


# Writes wait during a read, and each batch is decrypted on its own.
_READ_BATCHES_MAX: Final = 1024


class Position(NamedTuple):
    """How far a node has applied its log. No entry up to `time_ms` follows `last_index`."""

    last_index: int
    time_ms: int
    # False on a member that may lack writes of its cluster.
    is_current: bool
    wall_ms: int
    source_revision: int | None
    has_keys: bool = False


def position_of(machine: StateMachine, now_ms: int, wall_ms: int, *, is_current: bool) -> Position:
    """Return the position of a state; if it is current, no entry to come precedes `now_ms`."""
    header = BackupHeader(created_at_ms=wall_ms, source_sequence=machine.last_applied)
    revision = with_revision(header, machine.keyspace, now_ms).source_revision
    return Position(
        machine.last_applied,
        max(machine.last_timestamp_ms, now_ms if is_current else 0, 1) - 1,
        is_current,
        wall_ms,
        None if revision is msgspec.UNSET else revision,
        machine.keyspace.table.entry_count > 0,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSource:
    """A node, as the writer sees it. Used on the loop's thread only.

    A member may miss entries for `stale_ms` before it notices.
    """

    storage: Storage
    machine: StateMachine
    write_path: WritePath
    snapshotter: Snapshotter
    cluster_id: Callable[[], str | None]
    is_current: Callable[[], bool]
    stale_ms: int
    # The entries at which its bases may be wrong, once the node has diverged.
    suspect_entries: Callable[[], range | None] = lambda: None

    def identity(self) -> tuple[str, str | None]:
        """Return the id of the data directory, and that of the cluster if there is one."""
        return self.storage.node_id, self.cluster_id()

    def position(self) -> Position:
        """Return the present position."""
        now_ms = self.write_path.read_time_ms()
        position = position_of(self.machine, now_ms, wall_ms(), is_current=self.is_current())
        time_ms = max(position.time_ms - self.stale_ms, self.machine.last_timestamp_ms - 1, 0)
        return position._replace(time_ms=time_ms)

    def log_bytes(self) -> int:
        """Return the size of the log."""
        return self.storage.log.size_bytes

    async def snapshot(self) -> tuple[SnapshotMeta, SnapshotTransfer | PlainSnapshot]:
        """Open a new snapshot of all that is applied; it stays readable after its removal."""
        await self.snapshotter.take()
        return await self.write_path.between_batches(self._open_snapshot)

    async def read(self, first_index: int, last_index: int) -> list[Batch] | None:
        """Return about a chunk of these entries; None if the log has lost the first.

        It reads between two batches, so a write waits for one chunk at most.
        """
        return await self.write_path.between_batches(lambda: self._read(first_index, last_index))

    def _open_snapshot(self) -> tuple[SnapshotMeta, SnapshotTransfer | PlainSnapshot]:
        assert self.storage.group_snapshots is not None
        meta, transfer = (
            self.storage.snapshots.current,
            self.storage.group_snapshots.open_transfer(),
        )
        assert meta is not None
        assert transfer is not None
        if isinstance(transfer, SnapshotSender):
            return meta, transfer
        with closing(transfer):
            source = self.storage.snapshots.open_current()
            assert source is not None
            return meta, PlainSnapshot(source, transfer.size_bytes)

    def _read(self, first_index: int, last_index: int) -> list[Batch] | None:
        log = self.storage.group_log
        assert log is not None
        if first_index < log.first_index:
            return None
        batches = log.read(first_index, last_index=last_index, bytes_max=CHUNK_BYTES)
        return list(islice(batches, _READ_BATCHES_MAX))
