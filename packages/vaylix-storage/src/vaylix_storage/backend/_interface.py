"""The interface of a storage backend: a log, snapshots of what it builds, and the state itself.

Life cycle: at startup, the newest committed snapshot is loaded into the keyspace, then
the log after it is applied. From then on every change is appended to the log and synced before it
is applied. From time to time a snapshot is taken, so that the log before it can be removed.

Errors are subclasses of StorageError; their text is shown to the operator.

A *batch* is a group of log entries that is written as one unit, and a *segment* is one file of the
log. *History* is the part of the log that the current snapshot already covers. A snapshot is
*regular* unless it is interim; see `InterimSnapshotPort`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, runtime_checkable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from vaylix_storage._vfs import DiskSpace
    from vaylix_storage.format._batch import Batch, HardState
    from vaylix_storage.format._snapshot_format import SnapshotMeta
    from vaylix_storage.keyspace._keyspace import Keyspace


class LogPort(Protocol):
    """The durable sequence of batches.

    `append` and `sync` are called by one thread at a time, which need not be the one that opened
    the log: often the event loop appends, and another thread syncs. After either has failed for
    another reason than its arguments, every later call fails; what was not synced by then may or
    may not be on the disk.
    """

    @property
    def last_index(self) -> int:
        """Index of the newest entry, 0 when there never was one."""

    @property
    def first_index(self) -> int:
        """Index of the oldest entry that is kept; in an empty log, that of the next entry."""

    @property
    def size_bytes(self) -> int:
        """The size of the log; it grows with every batch and shrinks by `prune`.

        On a full disk, an append may shrink it, too, by removing entries that a snapshot covers.
        """

    @property
    def segment_count(self) -> int:
        """The number of parts in which the log is kept, at least 1."""

    @property
    def appends_at_once(self) -> bool:
        """Whether the next `append` will not wait for a disk, so that an event loop may call it."""

    def append(self, batches: Sequence[Batch]) -> None:
        """Write batches, in order, as one unit; they are durable once `sync` has returned.

        Raises LogOrderError for batches that do not continue the log, EntryTooLargeError for those
        that are too large, CorruptionError for one that does not match its checksum; then the log
        is as before. LogClosedError after the storage was closed.
        """

    def sync(self) -> None:
        """Make everything appended as durable as this storage promises."""

    def read(self, first_index: int) -> Iterator[Batch]:
        """Stream the batches from the one that holds `first_index` to the current last one.

        Holds little in memory. Raises LogOrderError when `first_index` is not in the log and not
        the one after its end. Do not use the iterator after a call of `SnapshotPort.prune`.
        """


class GroupLogPort(Protocol):
    """Further methods that the log of a cluster member needs; see `LogPort`.

    A leader may replace what this node has appended, and the node must not forget its vote.

    A log may set `allows_concurrent_reads = True` if one thread can `read` while another appends,
    syncs, commits a snapshot or removes older entries. Otherwise the event loop waits for those
    operations to end before it reads old entries for another member.

    A log that retains much history should have `index_before`, as `Log` does. Otherwise a member
    reads all of the log at its start.
    """

    @property
    def last_index(self) -> int:
        """Index of the newest entry, 0 when there never was one."""

    @property
    def first_index(self) -> int:
        """Index of the oldest entry that is kept; in an empty log, that of the next entry."""

    @property
    def durable_index(self) -> int:
        """Index of the newest entry that is known to be durable."""

    @property
    def hard_state(self) -> HardState:
        """The Raft term, vote and commit index that were appended last."""

    def append(self, batches: Sequence[Batch], hard_state: HardState | None = None) -> None:
        """Write batches and a new hard state, if there is one, as one unit."""

    def sync(self) -> None:
        """Make everything appended durable, hard state included."""

    def read(
        self, first_index: int, *, last_index: int | None = None, bytes_max: int | None = None
    ) -> Iterator[Batch]:
        """Stream the batches from the one that holds `first_index` on, within the bounds.

        It ends with the batch that holds `last_index`, or with which the payloads have reached
        `bytes_max`.
        """

    def truncate_after(self, index: int) -> None:
        """Remove all entries after `index`, the end of a batch, durably."""

    def reset(self, index: int, term: int) -> None:
        """Forget all entries, durably; the log continues after `index`, which has this term."""


class SnapshotTransfer(Protocol):
    """A snapshot that is sent to other nodes. One thread at a time.

    The backend chooses the format. It stays readable when a newer snapshot replaces it.
    """

    @property
    def index(self) -> int:
        """The index of the last log entry that the snapshot includes."""

    @property
    def transfer_id(self) -> bytes:
        """A unique id of the snapshot."""

    @property
    def size_bytes(self) -> int:
        """The number of bytes to send."""

    def read(self, offset_bytes: int, bytes_max: int) -> bytes:
        """Return a chunk; raises CorruptionError and FileSystemError."""

    def close(self) -> None:
        """Close the transfer; idempotent."""


class IncomingSnapshot(Protocol):
    """Receives a snapshot from another node, in chunks. One thread at a time."""

    @property
    def info(self) -> object | None:
        """None until the whole snapshot is on the disk and has been checked; then any object."""

    def add(self, piece: bytes) -> None:
        """Write the next chunk; after any StorageError only `abandon` may be called."""

    def abandon(self) -> None:
        """Forget an unfinished snapshot; allowed at any time, any number of times."""


@runtime_checkable
class MeasuredSnapshot(Protocol):
    """An `IncomingSnapshot` that tells how large its state is, for a memory limit."""

    @property
    def plain_bytes(self) -> int:
        """The size of the content that has arrived, uncompressed."""

    @property
    def item_count(self) -> int:
        """How many items of the snapshot's sections, such as keys, are known to have arrived."""


class GroupSnapshotPort(Protocol):
    """Further methods that the snapshots of a cluster member need; see `SnapshotPort`."""

    @property
    def removes_before(self) -> int:
        """The first entry that the next `prune` will leave in the log.

        It is 0 while no removal is planned.
        """

    def open_transfer(self) -> SnapshotTransfer | None:
        """Open the newest committed snapshot, to send it."""

    def receive(self) -> IncomingSnapshot:
        """Begin to receive a snapshot from another node."""

    def install(self, incoming: IncomingSnapshot) -> None:
        """Commit a received snapshot durably; the log continues after it.

        The caller then calls `GroupLogPort.reset`. If it crashes before that, the reopened log must
        still continue after this snapshot. Called while nothing is appended. Raises LogOrderError
        when the current snapshot is newer than `incoming`.
        """


class SnapshotSink(Protocol):
    """Writes one snapshot, chunk by chunk. One thread at a time, any thread."""

    def begin_section(self, name: str) -> None:
        """End the previous section, if any, and begin the section `name`.

        The caller must use each name only once in a snapshot.
        """

    def add(self, plain: bytes, item_count: int) -> None:
        """Write a non-empty chunk of the section, which holds `item_count` of its items."""

    def finish(self) -> object:
        """Make the snapshot durable. It takes effect once it is committed."""

    def abandon(self) -> None:
        """Forget an unfinished snapshot; allowed at any time, any number of times."""


class SnapshotSource(Protocol):
    """Reads one snapshot, also after a newer one has replaced it. One thread at a time."""

    @property
    def meta(self) -> SnapshotMeta:
        """Index, term and times of the snapshot."""

    def chunks(self) -> Iterator[tuple[str, bytes]]:
        """Return the chunks with the names of their sections, as they were added.

        The snapshot is verified to be complete and intact only when the iterator is exhausted.
        """

    def close(self) -> None:
        """Close the source."""


class SnapshotPort(Protocol):
    """The snapshots of the state, which let the log before them be removed.

    One is taken at a time, in the order create, finish, commit, archive, prune. `commit` and
    `prune` are called while nothing is appended to the log; all other methods may run concurrently
    with appends.
    """

    @property
    def current(self) -> SnapshotMeta | None:
        """The newest committed snapshot."""

    def open_current(self) -> SnapshotSource | None:
        """Open the newest committed snapshot; the log continues after it."""

    def create(self, meta: SnapshotMeta) -> SnapshotSink:
        """Begin a snapshot of the state after entry `meta.index`, which ends a batch.

        Raises LogOrderError when it is older than the current one, StorageBusyError when there is
        one of this index, also an unfinished one.
        """

    def commit(self, now_ms: int) -> None:
        """Commit the snapshot that was finished last, and decide what is not needed any more.

        The snapshot, and the log up to its index, are on the disk when this returns. Raises
        LogOrderError when the log has not reached that index or has another term there.
        """

    def archive(self) -> None:
        """Copy the files that `prune` will remove to the archive, if one is configured."""

    def prune(self) -> None:
        """Remove the log entries and snapshots that the retention policy no longer keeps.

        If there is an archive, only archived files are removed. Entries after the current snapshot
        always stay.
        """


@runtime_checkable
class InterimSnapshotPort(Protocol):
    """Further methods of a `SnapshotPort`, for snapshots that only shorten the next start.

    An interim snapshot becomes the current one, but it changes nothing about the history that is
    kept: nothing is pruned after it, and the next snapshot replaces it.
    """

    @property
    def is_interim(self) -> bool:
        """Whether the current snapshot is an interim one."""

    @property
    def regular_bytes(self) -> int:
        """The size of the segments that the newest regular snapshot covers."""

    def commit_interim(self) -> None:
        """Commit the snapshot that was finished last as an interim one.

        Like `SnapshotPort.commit`, it is called while nothing is appended.
        """

    def make_regular(self, now_ms: int) -> None:
        """Turn the current interim snapshot into a regular one, as if `commit` had made it.

        It is called while nothing is appended.
        """


class DiskPort(Protocol):
    """The disk that a storage lies on.

    `space` may be called by any thread at any time, the other methods while nothing is appended.
    """

    @property
    def freed_bytes(self) -> int:
        """The bytes of history that were removed so far, so that appends fit on a full disk."""

    @property
    def snapshot_bytes(self) -> int:
        """Size of the newest committed snapshot, 0 without one."""

    def space(self) -> DiskSpace:
        """Return the capacity and the free space; OSError when they cannot be read."""

    def check_place(self) -> None:
        """Raise LogPoisonedError when the files of the log were removed or replaced.

        Then the log has failed, and nothing can be appended any more.
        """

    def plan_room(self, wanted_bytes: int) -> int:
        """Make the next `SnapshotPort.prune` remove enough history to free `wanted_bytes`.

        Return how many bytes it will free. This overrides the retention policy and
        `Storage.keep_log_from`, but never removes entries after the current snapshot.
        """


class HistoryPort(Protocol):
    """Lets a cluster member give up old entries when its disk is full.

    A member keeps entries that its snapshot covers, since other nodes may still need them. So an
    append may remove them only after `release`. Both methods are called while nothing is appended.
    """

    def find_obstacle(self, size_bytes: int) -> int:
        """Return the index to `release` so that an append of `size_bytes` can find room.

        Return 0 if the append fits, or if nothing more can be released.
        """

    def release(self, index: int) -> None:
        """Allow appends to remove the entries up to `index`; the caller no longer reads them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Storage:
    """An opened backend: the log, its snapshots, and the keyspace, empty at first, that both build.

    `node_id` is the same whenever the same storage is opened. `close` marks the end of the log as
    clean and releases the storage; it is idempotent. `abandon` releases it as it is, after a
    failure, at any time.
    """

    log: LogPort
    snapshots: SnapshotPort
    keyspace: Keyspace
    node_id: str
    # The id of the key that encrypts new data; None where nothing is encrypted.
    encryption_key_id: str | None
    close: Callable[[], None]
    abandon: Callable[[], None]
    # Lines for the log of the program, such as how recovery found the directory.
    notes: tuple[str, ...] = ()
    # `log` with the methods for a cluster member; None if the backend does not support clusters.
    group_log: GroupLogPort | None = None
    # `snapshots` with the methods for a cluster member; None if `group_log` is.
    group_snapshots: GroupSnapshotPort | None = None
    # Gets an index. Makes `prune` keep the log from that entry on, for other nodes that lack it. On
    # a full disk, those entries may be removed all the same.
    keep_log_from: Callable[[int], None] | None = None
    # None where nothing is kept on a disk.
    disk: DiskPort | None = None
    # None if the backend never makes room for an append by removing entries that other nodes may
    # need.
    history: HistoryPort | None = None
    # Returns the bytes of history that could be removed if the disk were full; called while nothing
    # is appended.
    history_bytes: Callable[[], int] | None = None
    # Returns the number of segments after the newest regular snapshot, and the time of the first
    # entry after it in ms, which is 0 if there is no such entry; called while nothing is appended.
    log_since_regular: Callable[[], tuple[int, int]] | None = None
    # Gets the time in ms. Makes the next `archive` and `prune` apply only the age limits of
    # retention; called while nothing is appended.
    plan_by_age: Callable[[int], None] | None = None
    # Gets the time in ms. Returns whether the newest regular snapshot exceeds the age limit for
    # snapshots; called while nothing is appended.
    is_base_expired: Callable[[int], bool] | None = None
