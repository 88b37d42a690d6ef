"""Which snapshot is the current one, and how much of the log is kept before it."""

from vaylix_example.sqlite.database import Database
from vaylix_example.sqlite.frames import Frames, Reader, Receiver, Snapshot, Writer
from vaylix_example.sqlite.log import Log
from vaylix_storage import SnapshotMeta
from vaylix_storage.backend import IncomingSnapshot
from vaylix_storage.errors import LogOrderError, StorageBusyError


class Snapshots:
    """A `SnapshotPort` and a `GroupSnapshotPort`.

    The log is kept from the previous snapshot on. So a follower or a backup that lags a little
    does not need the whole state after each snapshot.
    """

    def __init__(self, database: Database, log: Log) -> None:
        self._database = database
        self._log = log
        self._frames = Frames(database)
        self._writer: Writer | None = None
        self._previous: SnapshotMeta | None = None
        self._current = database.get("snapshot", Snapshot)
        current_id = b"" if self._current is None else self._current.id
        self._frames.retain(self._current, current_id)
        # A crash leaves the frames of unfinished snapshots.
        database.execute("DELETE FROM frames WHERE snapshot != ?", current_id)

    @property
    def current(self) -> SnapshotMeta | None:
        """The newest committed snapshot."""
        return None if self._current is None else self._current.meta

    @property
    def removes_before(self) -> int:
        """The first entry that `prune` leaves."""
        return 0 if self._previous is None else self._previous.index + 1

    def open_current(self) -> Reader | None:
        """Open the newest committed snapshot."""
        with self._database.lock:
            return None if self._current is None else Reader(self._frames, self._current)

    open_transfer = open_current

    def create(self, meta: SnapshotMeta) -> Writer:
        """Begin a snapshot."""
        self._refuse_older(meta)
        writer = self._writer
        begun = None if writer is None or writer.is_abandoned else writer.meta
        if any(other is not None and other.index == meta.index for other in (self.current, begun)):
            raise StorageBusyError(f"there is a snapshot of entry {meta.index} already")
        self._writer = Writer(self._frames, meta)
        return self._writer

    def commit(self, now_ms: int) -> None:
        """Make the finished snapshot the current one."""
        del now_ms
        assert self._writer is not None
        assert self._writer.finished is not None
        meta = self._writer.meta
        if not self._log.has(meta.index, meta.term):
            raise LogOrderError(f"the log has no entry {meta.index} of term {meta.term}")
        self._make_current(self._writer.finished)
        self._frames.release(self._writer)

    def archive(self) -> None:
        """Do nothing: this backend has no archive."""

    def prune(self) -> None:
        """Remove the entries that the previous snapshot held."""
        if self._previous is not None and self._previous.index >= self._log.first_index:
            self._log.remove_through(self._previous.index, self._previous.term)

    def receive(self) -> Receiver:
        """Begin to receive the snapshot of a leader."""
        return Receiver(self._frames)

    def install(self, incoming: IncomingSnapshot) -> None:
        """Make a received snapshot the current one."""
        assert isinstance(incoming.info, Snapshot)
        self._make_current(incoming.info)
        # A pending `prune` must not go beyond what `removes_before` has announced.
        self._previous = None
        incoming.abandon()

    def _make_current(self, snapshot: Snapshot) -> None:
        meta, replaced = snapshot.meta, self._current
        self._refuse_older(meta)
        # Before the commit, which may reach the disk although it fails.
        self._frames.retain(snapshot, snapshot.id)
        # One transaction, so that the log continues the snapshot after any crash.
        with self._log.transaction():
            self._database.put("snapshot", snapshot)
            if not self._log.has(meta.index, meta.term):
                self._log.reset(meta.index, meta.term)
        self._previous, self._current = self.current, snapshot
        self._frames.release(replaced)

    def _refuse_older(self, meta: SnapshotMeta) -> None:
        if self.current is not None and meta.index < self.current.index:
            raise LogOrderError(f"there is a newer snapshot than that of entry {meta.index}")
