"""A disk: writes become durable later, in order; a crash loses those that are not.

In a crash, any number of the outstanding writes may have reached the disk, but never a later one
without an earlier one. The batches and the hard state of a write are one unit, like the frame of a
log: a torn one does not count. A truncation is a separate step before that.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING

import msgspec

from vaylix_replication import Message, Restored, SnapshotMeta, Write
from vaylix_replication.testing.memory import MemoryLog, MemorySnapshots
from vaylix_replication.testing.simulation.events import EventKind

if TYPE_CHECKING:
    from vaylix_replication import Batch, Configuration


# The index and the term of an entry.
Entry = tuple[int, int]
# A message that waits for the disk: recipient, message, and the entry that it confirms.
Waiting = tuple[str, Message, Entry | None]


class PendingWrite(msgspec.Struct, eq=False):
    """An outstanding write, the file it installs, and the messages that wait for it."""

    write: Write
    data: bytes
    messages: list[Waiting]


class Disk:
    """The part of a node that survives its process."""

    def __init__(self, configuration: Configuration, events: Counter[EventKind]) -> None:
        self._events = events
        self.log = MemoryLog()
        self.snapshots = MemorySnapshots()
        self.first_snapshot = SnapshotMeta(configuration=configuration)
        self.pending: deque[PendingWrite] = deque()

    def complete_oldest(self) -> PendingWrite:
        """Make the oldest write durable."""
        pending = self.pending.popleft()
        install = pending.write.install
        if install is not None:
            self.snapshots.store(install, pending.data)
        self.log.write(pending.write)
        return pending

    def crash(self, survivors: int, *, torn: bool) -> None:
        """Let the first `survivors` writes reach the disk, and lose all others.

        Of the next one, the truncation still arrives if it is `torn`.
        """
        for _ in range(min(survivors, len(self.pending))):
            self.complete_oldest()
        if torn and self.pending and self._truncate_only(self.pending[0].write):
            self._events[EventKind.TORN_CUT] += 1
        self.pending.clear()

    def writes_before_cut(self) -> int:
        """Return the number of outstanding writes before the first that truncates the log."""
        cuts = (n for n, p in enumerate(self.pending) if p.write.truncate_after is not None)
        return next(cuts, len(self.pending))

    def lose_pending(self) -> None:
        """Lose the outstanding writes after a failed sync, as a kernel that marks pages clean.

        A second sync would succeed without writing them.
        """
        self.pending.clear()

    def _truncate_only(self, write: Write) -> bool:
        cut = write.truncate_after
        if cut is None or write.install is not None:
            return False
        state = self.log.hard_state
        self.log.write(Write(index=cut, term=state.term, hard_state=state, truncate_after=cut))
        return True

    def restore(self) -> Restored:
        """Return the state that a new process finds, besides the log."""
        snapshot = self.snapshots.latest() or self.first_snapshot
        return Restored(hard_state=self.log.hard_state, snapshot=snapshot)

    def save_snapshot(self, meta: SnapshotMeta, data: bytes) -> None:
        """Store a snapshot and drop the log before it."""
        self.snapshots.store(meta, data)
        self.log.drop_before(meta.index)

    def holds(self, index: int, term: int) -> bool:
        """Return whether the entry of this term is durable, in the log or in the snapshot."""
        snapshot = self.snapshots.latest() or self.first_snapshot
        if index <= snapshot.index:
            return index < snapshot.index or term == snapshot.term
        return index <= self.log.last_index and self.log.read(index, 0)[0].term == term

    def will_cut(self, index: int) -> bool:
        """Return whether an outstanding write will truncate an entry from the log."""
        for pending in self.pending:
            install, cut = pending.write.install, pending.write.truncate_after
            if (install and install.index < index) or (cut is not None and cut < index):
                return True
        return False

    @property
    def batches(self) -> list[Batch]:
        """The durable batches."""
        return self.log.batches
