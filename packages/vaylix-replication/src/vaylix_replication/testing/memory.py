"""A log and snapshots in memory, for the interfaces of the core."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import TYPE_CHECKING

from vaylix_replication.ports import HardState, SnapshotMeta

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_replication import Batch, Write


class MemoryLog:
    """A `LogReader` in memory, which also holds the node's `HardState`.

    `base_index` is the index just before the first entry of the log: that of its snapshot, or 0.
    """

    def __init__(self, base_index: int = 0, hard_state: HardState | None = None) -> None:
        self.base_index = base_index
        self.batches: list[Batch] = []
        self._lasts: list[int] = []
        self.hard_state = hard_state or HardState()

    @property
    def last_index(self) -> int:
        """Index of the newest entry, or `base_index` if the log is empty."""
        return self._lasts[-1] if self._lasts else self.base_index

    def read(self, index: int, bytes_max: int) -> Sequence[Batch]:
        """Return batches from the one that holds `index` on; see `LogReader`."""
        assert self.base_index < index <= self.last_index, "read outside the log"
        start = bisect_left(self._lasts, index)
        payload_bytes = len(self.batches[start].payload)
        end = start + 1
        while end < len(self.batches):
            payload_bytes += len(self.batches[end].payload)
            if payload_bytes > bytes_max:
                break
            end += 1
        return self.batches[start:end]

    def write(self, write: Write) -> None:
        """Make the changes that `write` asks for, in the order that `Write` prescribes."""
        if write.install is not None:
            self.batches.clear()
            self._lasts.clear()
            self.base_index = write.install.index
        if write.truncate_after is not None:
            keep = bisect_right(self._lasts, write.truncate_after)
            del self.batches[keep:], self._lasts[keep:]
        for batch in write.batches:
            self.put(batch)
        self.hard_state = write.hard_state

    def put(self, batch: Batch) -> None:
        """Add one batch at the end."""
        assert batch.first_index == self.last_index + 1, "a gap in the log"
        self.batches.append(batch)
        self._lasts.append(batch.last_index)

    def drop_before(self, index: int) -> None:
        """Forget the batches up to `index`, which a snapshot holds."""
        drop = bisect_right(self._lasts, index)
        del self.batches[:drop], self._lasts[:drop]
        self.base_index = max(self.base_index, index)


class MemorySnapshots:
    """The newest snapshot, and the chunks of one that is being received."""

    def __init__(self) -> None:
        self.meta: SnapshotMeta | None = None
        self.data = b""
        self._received = bytearray()

    def latest(self) -> SnapshotMeta | None:
        """Return the metadata of the newest snapshot, or None if there is no snapshot."""
        return self.meta

    def read(self, meta: SnapshotMeta, offset_bytes: int, bytes_max: int) -> bytes | None:
        """Return a chunk of the snapshot `meta`, or None if it is not the newest any more."""
        if meta != self.meta:
            return None
        return self.data[offset_bytes : offset_bytes + bytes_max]

    def store(self, meta: SnapshotMeta, data: bytes) -> None:
        """Replace the newest snapshot."""
        assert meta.size_bytes == len(data)
        self.meta, self.data = meta, data

    def receive(self, offset_bytes: int, data: bytes) -> None:
        """Store a chunk of the snapshot that is being received; offset 0 begins a new snapshot."""
        if offset_bytes == 0:
            self._received.clear()
        assert offset_bytes == len(self._received), "a chunk out of order"
        self._received += data

    def received(self) -> bytes:
        """Return the bytes of the incoming snapshot that `receive` has stored so far."""
        return bytes(self._received)
