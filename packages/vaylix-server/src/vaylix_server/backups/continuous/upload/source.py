"""What the backup reads from its node: snapshots, and the applied entries of the log."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from vaylix_node.internal.system.system_time import wall_ms
from vaylix_server.backups.continuous.files import CHUNK_BYTES, PlainSnapshot
from vaylix_storage.backend import InterimSnapshotPort
from vaylix_storage.internal import with_revision
from vaylix_storage.logical_backup import BackupHeader
from vaylix_storage.offline.internal import SnapshotSender

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.backups.continuous.names import BackupKey
    from vaylix_server.snapshots.snapshotter import Snapshotter
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.write.write_path import WritePath
    from vaylix_storage import Batch, SnapshotMeta
    from vaylix_storage.backend import SnapshotTransfer, Storage


# Writes wait during a read, and each batch is decrypted on its own.
_READ_BATCHES_MAX: Final = 1024
# What a batch takes in memory beside its payload.
_BATCH_BYTES: Final = 128


class Entries(NamedTuple):
    """The batches for one file, in groups of about a chunk."""

    groups: list[list[Batch]]
    last_index: int
    size_bytes: int
    # Whether they end before the last entry that was asked for.
    has_more: bool

    def complete_until(self, end_ms: int) -> int:
        """Return the time up to which they lack no entry, given that of the whole request."""
        return max(0, self.groups[-1][-1].timestamp_ms - 1) if self.has_more else end_ms


class LogPoint(NamedTuple):
    """How far a node has applied its log. No entry up to `time_ms` follows `last_index`."""

    last_index: int
    time_ms: int
    # False on a member that may lack writes of its cluster.
    is_current: bool
    wall_ms: int
    source_revision: int | None
    has_keys: bool = False


def position_of(machine: StateMachine, now_ms: int, wall_ms: int, *, is_current: bool) -> LogPoint:
    """Return the position of a state; if it is current, no entry to come precedes `now_ms`."""
    header = BackupHeader(created_at_ms=wall_ms, source_sequence=machine.last_applied)
    revision = with_revision(header, machine.keyspace, now_ms).source_revision
    return LogPoint(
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

    A member that counts as current may lack the entries of the last `stale_ms()`.
    """

    storage: Storage
    machine: StateMachine
    write_path: WritePath
    snapshotter: Snapshotter
    cluster_id: Callable[[], str | None]
    is_current: Callable[[], bool]
    stale_ms: Callable[[], int]
    # The entries at which its bases may be wrong, once the node has diverged.
    suspect_entries: Callable[[], range | None] = lambda: None

    def identity(self) -> tuple[str, str | None]:
        """Return the id of the data directory, and that of the cluster if there is one."""
        return self.storage.node_id, self.cluster_id()

    def database(self, key: BackupKey) -> str:
        """Return the folder of the store to which the node uploads."""
        node_id, cluster_id = self.identity()
        return key.database(cluster_id or node_id, is_cluster=bool(cluster_id))

    def position(self) -> LogPoint:
        """Return the present position."""
        now_ms = self.write_path.read_time_ms()
        position = position_of(self.machine, now_ms, wall_ms(), is_current=self.is_current())
        time_ms = max(position.time_ms - self.stale_ms(), self.machine.last_timestamp_ms - 1, 0)
        return position._replace(time_ms=time_ms)

    def log_bytes(self) -> int:
        """Return the size of the log."""
        return self.storage.log.size_bytes

    async def snapshot(
        self, *, is_first: bool
    ) -> tuple[SnapshotMeta, SnapshotTransfer | PlainSnapshot]:
        """Open a new snapshot of all that is applied; it stays readable after its removal."""
        if is_first and isinstance(self.storage.snapshots, InterimSnapshotPort):
            await self.snapshotter.take_interim()
        else:
            await self.snapshotter.take()
        return await self.write_path.between_batches(self._open_snapshot)

    async def read(self, first_index: int, last_index: int, bytes_max: int) -> Entries | None:
        """Return these entries, or about `bytes_max` of them; None if the log has lost one.

        It reads between two batches, so a write waits for one chunk at most.
        """
        groups: list[list[Batch]] = []
        index, size = first_index - 1, 0
        while index < last_index and size < bytes_max:
            batches = await self.write_path.between_batches(
                partial(self._read, index + 1, last_index)
            )
            if not batches:
                return None
            groups.append(batches)
            index = batches[-1].last_index
            size += sum(len(batch.payload) + _BATCH_BYTES for batch in batches)
        return Entries(groups, index, size, has_more=index < last_index)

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
