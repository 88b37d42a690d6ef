"""The log of `vaylix_storage` behind the interface of the replication core.

Neither package knows the other; both call the same seven fields a batch, compute its checksum in
the same way, and number the kinds alike. So nothing is encoded or checked here: a value of one
package becomes the value of the other, and the log still verifies every checksum it is given.
"""

from __future__ import annotations

from collections import deque
from threading import Lock
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec
from msgspec.structs import astuple

import vaylix_replication
import vaylix_storage
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_replication import Write
    from vaylix_storage.backend import GroupLogPort, HistoryPort


_T = TypeVar("_T")
# The core reads all of its log at a start, so it gets little history: enough for a follower that
# was a few batches behind when the cluster stopped. One that lacks more gets a snapshot.
_HISTORY_BYTES: Final = 256 * 1024
decode_snapshot_meta: Final = msgspec.msgpack.Decoder(vaylix_replication.SnapshotMeta).decode


class HistoryInTheWayError(Exception):
    """Nothing was written: the disk is too full unless the log up to `index` may be removed."""

    def __init__(self, index: int) -> None:
        super().__init__(f"the disk has no room beside the log up to entry {index}")
        self.index = index


class ReplicationLog:
    """A `vaylix_replication.LogReader` over a log, which also carries out the core's writes.

    The log must run under `SyncPolicy.SYNC`: what `write` has returned from counts as durable.
    `install` makes a snapshot that was received and verified the current one, durably, so that from
    then on the log opens with it as its base (`Engine.commit_snapshot(..., installed=True)`). One
    thread may write while another reads; the errors are those of the log.

    The reader is the event loop, which must not wait for a sync. So the lock is held only while
    entries are replaced, which a leader never does, unless the log allows no concurrent reads.
    """

    def __init__(
        self,
        log: GroupLogPort,
        *,
        install: Callable[[vaylix_replication.SnapshotMeta], None] | None = None,
        history: HistoryPort | None = None,
    ) -> None:
        self._history = history
        self._log = log
        self._install = install
        self._lock = Lock()
        self._is_concurrent = bool(getattr(log, "allows_concurrent_reads", False))
        self._released_index = 0
        # How far a call of `write` has come that is to be repeated.
        self._appended_count = 0
        self._installed: Write | None = None

    @property
    def last_index(self) -> int:
        """Index of the newest entry; 0 when there is none."""
        return self._log.last_index

    @property
    def first_index(self) -> int:
        """Index of the oldest entry that is kept."""
        return self._log.first_index

    @property
    def hard_state(self) -> vaylix_replication.HardState:
        """What the node must not have forgotten; goes into `Restored` at a start."""
        state = self._log.hard_state
        vote = state.vote.decode() if state.vote else None
        return vaylix_replication.HardState(term=state.term, vote=vote, commit=state.commit)

    def read(self, index: int, bytes_max: int) -> Sequence[vaylix_replication.Batch]:
        """Return the batch that holds `index`, and those after it while all fit `bytes_max`."""
        batches: list[vaylix_replication.Batch] = []
        payload_bytes = 0
        with self._lock:
            # The log stops after the bound, this method before it: at most one batch is wasted.
            for batch in self._log.read(index, bytes_max=bytes_max + 1):
                payload_bytes += len(batch.payload)
                if batches and payload_bytes > bytes_max:
                    break
                batches.append(to_replication(batch))
        return batches

    def find_base(
        self, restored_entry: bytes, configuration: vaylix_replication.Configuration
    ) -> tuple[vaylix_replication.SnapshotMeta, StorageError | None]:
        """Return the entry after which the log begins for the core, and any damage of history.

        `restored_entry` describes the one that the restored state ends with. The core also gets the
        newest history before it, unless that is damaged.
        """
        initial = vaylix_replication.SnapshotMeta(configuration=configuration, semantics_version=0)
        if not restored_entry:
            return initial, None
        known = decode_snapshot_meta(restored_entry)
        if not known.configuration.members:
            known = msgspec.structs.replace(known, configuration=configuration)
        if self.first_index > known.index:
            return (known if known.index else initial), None
        try:
            oldest = self._check_recent_history(known.index)
        except StorageError as error:
            return known, error
        if oldest.first_index == 1:
            return initial, None
        # Changes of the membership between the two are still in the log, and are read from there.
        base = msgspec.structs.replace(
            known,
            index=oldest.last_index,
            term=oldest.term,
            checksum=oldest.checksum,
            time_ms=oldest.timestamp_ms,
        )
        return base, None

    def _check_recent_history(self, last_index: int) -> vaylix_storage.Batch:
        """Read the history that the core is to get, and return its first batch."""
        index_before = getattr(self._log, "index_before", lambda *_: self.first_index)
        with self._lock:
            batches = self._log.read(
                index_before(last_index, _HISTORY_BYTES), last_index=last_index
            )
            oldest = next(batches)
            deque(batches, maxlen=0)
        return oldest

    def write(self, *writes: Write) -> None:
        """Per write, durably and in order: install, truncate, append, store the hard state.

        A crash in between leaves a log truncated but not continued, with the old hard state.
        That is safe: nothing was answered on the strength of this write yet, and what a later
        leader made this node drop can never be committed. Had a majority acknowledged it, one of
        them would have voted for that leader, and would not have without finding it there.

        A crash after an install leaves the snapshot, and of the old log what agrees with it.

        After an error for lack of file descriptors, the call must be repeated with the same writes.
        """
        is_exclusive = not self._is_concurrent
        for write in writes:
            if write.install is not None or write.truncate_after is not None:
                is_exclusive = True
        if is_exclusive:
            self._lock.acquire()
        try:
            for write in writes[self._appended_count :]:
                self._append(write)
                self._appended_count += 1
            self._appended_count, self._installed = 0, None
            self._log.sync()
            assert self._log.durable_index == self._log.last_index, (
                "a buffered log vouches for nothing"
            )
        finally:
            if is_exclusive:
                self._lock.release()

    def check_room(self, size_bytes: int, released_index: int) -> None:
        """Raise `HistoryInTheWayError` if a write of this size needs the space of old entries.

        The core no longer reads those up to `released_index`, so the write may remove them.
        """
        if self._history is not None:
            if released_index > self._released_index:
                self._released_index = released_index
                self._history.release(released_index)
            index = self._history.find_obstacle(size_bytes)
            if index:
                raise HistoryInTheWayError(index)

    def maintain(self, work: Callable[[], _T]) -> _T:
        """Do work between two writes; it may end a segment, and remove compacted entries."""
        if self._is_concurrent:
            return work()
        with self._lock:
            return work()

    def _append(self, write: Write) -> None:
        if write.install is not None:
            assert self._install is not None, "this log cannot install a snapshot"
            if write is not self._installed:
                self._install(write.install)
                self._installed = write
            # Also where the log holds the entry: what the core has dropped must not come back.
            self._log.reset(write.install.index, write.install.term)
        if write.truncate_after is not None:
            self._log.truncate_after(write.truncate_after)
        state = write.hard_state
        vote = b"" if state.vote is None else state.vote.encode()
        self._log.append(
            [to_storage(batch) for batch in write.batches],
            vaylix_storage.HardState(term=state.term, vote=vote, commit=state.commit),
        )


def to_replication(batch: vaylix_storage.Batch) -> vaylix_replication.Batch:
    """Return the batch as the replication core knows it."""
    return vaylix_replication.Batch(*astuple(batch))


def to_storage(batch: vaylix_replication.Batch) -> vaylix_storage.Batch:
    """Return the batch as the log and the state machine know it."""
    return vaylix_storage.Batch(*astuple(batch))
