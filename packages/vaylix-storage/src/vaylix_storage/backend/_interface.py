"""The interface of a storage backend: a log, snapshots of what it builds, and the state itself.

Life cycle: at startup, the newest committed snapshot is loaded into the keyspace, then
the log after it is applied. From then on every change is appended to the log and synced before it
is applied. From time to time a snapshot is taken, so that the log before it can be removed.

Errors are subclasses of StorageError; their text is shown to the operator.

A snapshot is *regular* unless it is interim; see `InterimSnapshotPort`.

The *index* of an entry is its number in the log, from 1. A *term* is the number of a Raft election
period, and the *hard state* is a node's term, vote and commit index. A snapshot *covers* the
entries whose effects it holds. It consists of named *sections*, one for each part of the state,
such as the keys; a section is a series of *chunks* of bytes. A snapshot is *committed* once a start
would load it, and the newest committed one is the *current* one.

The *retention policy* limits how much history and how many old snapshots are kept. The *archive* is
an optional directory that gets copies of them before they are removed. "Called while nothing is
appended" is a duty of the caller: no append may run during that call. Times are Unix time in ms.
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
        """The number of segments of the log; at least 1, also in a backend without files."""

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
        """Make all appended batches durable.

        A backend that is not meant to survive a power cut, such as `memory_storage`, may do less.
        """

    def read(self, first_index: int) -> Iterator[Batch]:
        """Stream the batches from the one that holds `first_index` to the current last one.

        Holds little in memory. Raises LogOrderError when `first_index` is not in the log and not
        the one after its end. Do not use the iterator after a call of `SnapshotPort.prune`.
        """


class GroupLogPort(Protocol):
    """Further methods that the log of a cluster member needs; see `LogPort`.

    In Raft, a leader may replace this node's uncommitted entries, so the log can be truncated. The
    node's vote must survive a restart, so the log also stores the hard state.

    A log may set `allows_concurrent_reads = True` if one thread can `read` while another appends,
    syncs, commits a snapshot or removes older entries. Otherwise the event loop waits for those
    operations to end before it reads old entries for another member.

    A log that retains much history should also have the method `index_before(index, size_bytes)`,
    which returns the index of an entry about `size_bytes` of log before entry `index`. Otherwise a
    member reads all of the log at its start.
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
        """Durably remove all entries after `index`, which must be the last entry of a batch."""

    def reset(self, index: int, term: int) -> None:
        """Durably remove all entries, so that the next one gets the index `index + 1`.

        `index` and `term` are those of the last entry that the installed snapshot covers.
        """


class SnapshotTransfer(Protocol):
    """A snapshot that is sent to other nodes. One thread at a time.

    The backend chooses the format. An open transfer must stay readable even if a newer snapshot is
    committed.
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
        """Return at most `bytes_max` of the bytes to send, from `offset_bytes` on.

        Raises CorruptionError and FileSystemError.
        """

    def close(self) -> None:
        """Close the transfer; idempotent."""


class IncomingSnapshot(Protocol):
    """Receives a snapshot from another node, in chunks. One thread at a time."""

    @property
    def info(self) -> object | None:
        """None until the whole snapshot is on the disk and has been checked; then any object."""

    def add(self, piece: bytes) -> None:
        """Write the next bytes that the sender's `SnapshotTransfer.read` has returned.

        After any StorageError, only `abandon` may be called.
        """

    def abandon(self) -> None:
        """Forget an unfinished snapshot; allowed at any time, any number of times."""


@runtime_checkable
class MeasuredSnapshot(Protocol):
    """An `IncomingSnapshot` that reports how much data it has received.

    From that, the receiving node estimates whether the loaded data would fit its memory limit.
    """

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
        """The index of the first entry that the next `SnapshotPort.prune` will leave in the log.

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
        """Append the non-empty chunk `plain` to the section that was begun last.

        `plain` is neither compressed nor encrypted. `item_count` is the number of records in it,
        such as keys.
        """

    def finish(self) -> object:
        """Make the snapshot durable. A start uses it only after `SnapshotPort.commit`."""

    def abandon(self) -> None:
        """Forget an unfinished snapshot; allowed at any time, any number of times."""


class SnapshotSource(Protocol):
    """Reads one snapshot, also after a newer one has replaced it. One thread at a time."""

    @property
    def meta(self) -> SnapshotMeta:
        """The index, term and time of the last entry covered, and when the snapshot was made."""

    def chunks(self) -> Iterator[tuple[str, bytes]]:
        """Return the chunks with the names of their sections, as they were added.

        The snapshot is verified to be complete and intact only when the iterator is exhausted.
        """

    def close(self) -> None:
        """Close the source."""


class SnapshotPort(Protocol):
    """The snapshots of the state, which let the log before them be removed.

    One is taken at a time, by calls in this order: `create`, `SnapshotSink.finish`, `commit`,
    `archive`, `prune`. `commit` and `prune` are called while nothing is appended to the log; all
    other methods may run concurrently with appends.
    """

    @property
    def current(self) -> SnapshotMeta | None:
        """The newest committed snapshot."""

    def open_current(self) -> SnapshotSource | None:
        """Open the newest committed snapshot; the log continues after it."""

    def create(self, meta: SnapshotMeta) -> SnapshotSink:
        """Begin a snapshot of the state after entry `meta.index`, which ends a batch.

        Raises LogOrderError if `meta.index` is below the index of the current snapshot, and
        StorageBusyError if a snapshot with this index exists or is being written.
        """

    def commit(self, now_ms: int) -> None:
        """Commit the snapshot that was finished last, and plan what the next `prune` removes.

        The snapshot, and the log up to its index, are on the disk when this returns. Raises
        LogOrderError when the log has not reached that index or if the term of that entry differs
        from the snapshot's. The age limits of the retention policy are measured at `now_ms`.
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
        """How many bytes of history appends have removed to make room on a full disk.

        The count begins when the storage is opened.
        """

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
        """Check whether history must be released before an append of `size_bytes`.

        If the disk is too full for the append, return the index that the caller should pass to
        `release`. Return 0 if the append fits, or if all history is released already.
        """

    def release(self, index: int) -> None:
        """Allow appends to remove the entries up to `index`; the caller no longer reads them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Storage:
    """An opened backend: its log, its snapshots, and a keyspace.

    The keyspace is empty at first. The caller fills it from the current snapshot and the log.

    `node_id` is the same whenever the same storage is opened. `close` records a clean shutdown in
    the log and releases the storage; it is idempotent. `abandon` releases the storage without that
    record, as is needed after a failure; it may be called at any time.
    """

    log: LogPort
    snapshots: SnapshotPort
    keyspace: Keyspace
    node_id: str
    # The id of the key that encrypts new data; None where nothing is encrypted.
    encryption_key_id: str | None
    close: Callable[[], None]
    abandon: Callable[[], None]
    # Messages that the caller should show the operator at startup, such as what crash recovery has
    # found in the data directory.
    notes: tuple[str, ...] = ()
    # `log` with the methods for a cluster member; None if the backend does not support clusters.
    group_log: GroupLogPort | None = None
    # `snapshots` with the methods for a cluster member; None if `group_log` is.
    group_snapshots: GroupSnapshotPort | None = None
    # A function that takes a log index. `prune` then keeps the log from that entry on, for other
    # nodes that lack it. On a full disk, those entries may be removed all the same.
    keep_log_from: Callable[[int], None] | None = None
    # Reports and frees disk space; None if the backend keeps nothing on a disk.
    disk: DiskPort | None = None
    # Lets a cluster member permit the removal of history on a full disk. None if the backend never
    # makes room for an append by removing entries that other nodes may need.
    history: HistoryPort | None = None
    # Returns the bytes of history that could be removed if the disk were full; called while nothing
    # is appended.
    history_bytes: Callable[[], int] | None = None
    # Returns the number of segments after the newest regular snapshot, and the time of the first
    # entry after it in ms, which is 0 if there is no such entry; called while nothing is appended.
    log_since_regular: Callable[[], tuple[int, int]] | None = None
    # A function that takes the present time. The next `archive` and `prune` then apply the age
    # limits of the retention policy, but not its count and size limits. It is called while nothing
    # is appended.
    plan_by_age: Callable[[int], None] | None = None
    # A function that takes the present time, and returns whether the newest regular snapshot is
    # older than the retention policy's `snapshot_age_ms_max`. It is called while nothing is
    # appended.
    is_base_expired: Callable[[int], bool] | None = None
