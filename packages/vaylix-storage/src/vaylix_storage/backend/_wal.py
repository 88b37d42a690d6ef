"""The durable backend: the encrypted log and the snapshots of one directory."""

from __future__ import annotations

from threading import Lock
from typing import TYPE_CHECKING, Final

from vaylix_storage.backend._interface import Storage
from vaylix_storage.errors import StorageError
from vaylix_storage.keyspace._keyspace import Keyspace
from vaylix_storage.snapshot._snapshot import SnapshotInfo
from vaylix_storage.snapshot._transfer import SnapshotReceiver, SnapshotSender

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_storage._vfs import DiskSpace
    from vaylix_storage.backend._interface import IncomingSnapshot
    from vaylix_storage.directory._engine import Engine, RetentionPlan
    from vaylix_storage.format._snapshot_format import SnapshotMeta
    from vaylix_storage.snapshot._snapshot import SnapshotReader, SnapshotWriter


# Half of what an append can count on, which leaves room for the framing of its batches.
_RESERVED_BYTES: Final = 256 * 1024
# For a new segment, and for what others write between the check and the append.
_SPARE_BYTES: Final = 1024 * 1024


def wal_storage(
    engine: Engine, notes: Sequence[str] = (), *, on_snapshot: Callable[[], object] | None = None
) -> Storage:
    """Wrap an opened `Engine` as a `Storage`. From then on, use the engine only through it.

    `on_snapshot` is called when a snapshot has become the current one, before older ones are
    removed. It must not raise.
    """
    snapshots = _Snapshots(engine, on_snapshot or (lambda: None))
    return Storage(
        log=engine.log,
        snapshots=snapshots,
        keyspace=Keyspace(),
        node_id=engine.directory.identity.node_id,
        encryption_key_id=engine.keyring.active_key_id.hex(),
        close=engine.close,
        abandon=engine.abandon,
        notes=tuple(notes),
        group_log=engine.log,
        group_snapshots=snapshots,
        keep_log_from=snapshots.keep_log_from,
        disk=snapshots,
        history=_History(engine),
        history_bytes=lambda: engine.plan_room(engine.log.size_bytes).segment_bytes,
        log_since_regular=snapshots.log_since_regular,
        plan_by_age=snapshots.plan_by_age,
        is_base_expired=engine.is_base_expired,
    )


class _History:
    """A `HistoryPort`. It asks the file system only when the reserved space may not suffice."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._released_index = 0

    def find_obstacle(self, size_bytes: int) -> int:
        engine = self._engine
        if size_bytes <= _RESERVED_BYTES and engine.log.appends_at_once:
            return 0
        current = engine.manifest.current
        if current is None or current.meta.index <= self._released_index:
            return 0
        try:
            space = engine.disk_space()
        except OSError:
            return 0
        # Some file systems do not know their size.
        is_short = space.total and space.free < size_bytes + _SPARE_BYTES
        return current.meta.index if is_short else 0

    def release(self, index: int) -> None:
        self._released_index = index
        self._engine.log.release_history(index)


class _Snapshots:
    """The snapshots of an engine, and the disk space that they and the log use."""

    def __init__(self, engine: Engine, on_snapshot: Callable[[], object]) -> None:
        self._engine = engine
        self._on_snapshot = on_snapshot
        # A local snapshot may begin on one thread while another thread receives one from a peer.
        self._lock = Lock()
        self._writer: SnapshotWriter | None = None
        self._plan: RetentionPlan | None = None
        self._needed_from: int | None = None
        # The time of a commit after which the archive has not been pruned yet.
        self._committed_ms: int | None = None
        self._archive_failure: StorageError | None = None

    def keep_log_from(self, index: int) -> None:
        self._needed_from = index

    @property
    def current(self) -> SnapshotMeta | None:
        entry = self._engine.manifest.current
        return None if entry is None else entry.meta

    def open_current(self) -> SnapshotReader | None:
        return self._engine.open_snapshot()

    def create(self, meta: SnapshotMeta) -> SnapshotWriter:
        with self._lock:
            self._writer = self._engine.create_snapshot(meta)
        return self._writer

    def commit(self, now_ms: int) -> None:
        with self._lock:
            if self.current is not None and self._engine.is_base_expired(now_ms):
                # Retention removes that base next, so an interim snapshot must take its place.
                self._engine.mark_snapshot(self.current.index, is_interim=False)
            self._commit(is_interim=False)
            self._plan_retention(now_ms)

    def commit_interim(self) -> None:
        with self._lock:
            self._commit(is_interim=True)

    def make_regular(self, now_ms: int) -> None:
        with self._lock:
            assert self.current is not None
            self._engine.log.rotate()
            self._engine.mark_snapshot(self.current.index, is_interim=False)
            self._plan_retention(now_ms)

    def plan_by_age(self, now_ms: int) -> None:
        with self._lock:
            self._plan = self._engine.plan_by_age(now_ms, needed_from=self._needed_from)
            self._committed_ms = now_ms

    def _commit(self, *, is_interim: bool) -> None:
        assert self._writer is not None, "no snapshot was begun"
        assert self._writer.info is not None, "the snapshot has not been finished"
        current = self.current
        if current is not None and self._regular_index < self._engine.log.first_index - 1:
            # A full disk has removed the log after the last regular snapshot. So an interim
            # snapshot is the only base for a recovery to the remaining entries, and must stay.
            self._engine.mark_snapshot(current.index, is_interim=False)
        self._engine.mark_snapshot(self._writer.info.meta.index, is_interim=is_interim)
        self._engine.commit_snapshot(self._writer.info)
        self._on_snapshot()

    def _plan_retention(self, now_ms: int) -> None:
        self._plan = self._engine.plan_retention(None, now_ms, needed_from=self._needed_from)
        self._committed_ms = now_ms

    @property
    def is_interim(self) -> bool:
        return len(self._engine.regular_snapshots) < len(self._engine.manifest.snapshots)

    @property
    def _regular_index(self) -> int:
        return max((entry.meta.index for entry in self._engine.regular_snapshots), default=0)

    @property
    def regular_bytes(self) -> int:
        index, sealed = self._regular_index, self._engine.log.catalog()[:-1]
        return sum(part.size_bytes for part in sealed if part.last_index <= index)

    def log_since_regular(self) -> tuple[int, int]:
        index, log = self._regular_index, self._engine.log
        count = sum(part.last_index > index for part in log.catalog())
        return count, log.time_of(max(index + 1, log.first_index)) if count else 0

    @property
    def removes_before(self) -> int:
        return 0 if self._plan is None else self._plan.before

    def open_transfer(self) -> SnapshotSender | None:
        current = self._engine.manifest.current
        reader = self._engine.open_snapshot(current)
        if reader is None or current is None:
            return None
        if reader.size_bytes != current.size_bytes:
            reader.close()
            raise reader.corruption(f"it has {reader.size_bytes} bytes, not {current.size_bytes}")
        return SnapshotSender(reader, current.end_tag)

    def receive(self) -> SnapshotReceiver:
        def create(meta: SnapshotMeta) -> SnapshotWriter:
            with self._lock:
                return self._engine.create_snapshot(meta)

        return SnapshotReceiver(create)

    def install(self, incoming: IncomingSnapshot) -> None:
        assert isinstance(incoming.info, SnapshotInfo)
        with self._lock:
            # What it would remove may be gone.
            self._plan = None
            self._engine.mark_snapshot(incoming.info.meta.index, is_interim=False)
            self._engine.commit_snapshot(incoming.info, installed=True)
            self._on_snapshot()

    @property
    def freed_bytes(self) -> int:
        return self._engine.log.freed_bytes

    @property
    def snapshot_bytes(self) -> int:
        entry = self._engine.manifest.current
        return 0 if entry is None else entry.size_bytes

    def space(self) -> DiskSpace:
        return self._engine.disk_space()

    def check_place(self) -> None:
        self._engine.log.check_place()

    def plan_room(self, wanted_bytes: int) -> int:
        self._plan = self._engine.plan_room(wanted_bytes)
        return self._plan.segment_bytes

    def archive(self) -> None:
        plan = self._plan
        try:
            if plan is not None:
                self._engine.archive(plan)
        finally:
            # Also after a failure: the archive may be full.
            self._prune_archive()

    def _prune_archive(self) -> None:
        if self._committed_ms is None:
            return
        try:
            self._engine.prune_archive(self._committed_ms)
        except StorageError as error:
            # `prune` raises it, so that the log is shortened all the same.
            self._archive_failure = error
        else:
            self._committed_ms = self._archive_failure = None

    def prune(self) -> None:
        with self._lock:
            if self._plan is not None:
                self._engine.remove(self._plan)
                self._plan = None
        if self._archive_failure is not None:
            raise self._archive_failure
