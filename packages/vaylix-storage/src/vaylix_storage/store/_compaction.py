"""Automatic compaction: a snapshot replaces the log once the files are twice the live data.

Each compaction at least halves the files of ordinary data, so all of them together write no more
than the log did. It runs in the thread whose write made it due. Reads go on meanwhile. Other
writers wait for it after their write, which bounds the log.
"""

from __future__ import annotations

from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from vaylix_storage.errors import StorageBusyError, StorageError

if TYPE_CHECKING:
    from vaylix_storage._vfs import Vfs
    from vaylix_storage.log._log import Log
    from vaylix_storage.store._copies import Copies
    from vaylix_storage.store._core import Core
    from vaylix_storage.store._lock import CallLock


# A snapshot takes several syncs, so a small store gathers this much garbage first.
_SLACK_BYTES: Final = 8 * 1024 * 1024
_CLOSING_SLACK_BYTES: Final = 512 * 1024
# More than a snapshot adds to an entry: a new snapshot of tiny entries must not be due again.
_ENTRY_BYTES: Final = 32
# Each start adds a segment and opens all others, so a small segment has a cost, too.
_SEGMENT_BYTES: Final = 32 * 1024


class Compaction:
    """Takes the snapshots of a store whose retention keeps no history."""

    def __init__(self, core: Core, lock: CallLock, copies: Copies, vfs: Vfs) -> None:
        self._core = core
        self._lock = lock
        self._copies = copies
        self._vfs = vfs
        # The log and its number of segments, when `_tail_bytes` was measured.
        self._measured: tuple[Log, int] | None = None
        self._tail_bytes = 0
        # Raised after a failure, so that not every write makes another attempt.
        self._excess_bytes_max = _SLACK_BYTES

    def after_write(self) -> None:
        """Compact if that is due. The caller holds no lock."""
        if self._lock.run(self._excess_bytes) > self._excess_bytes_max:
            # A signal handler may write between two steps of a snapshot of its own thread.
            with suppress(StorageBusyError):
                self._copies.exclusively(lambda: self._compact(self._excess_bytes_max))

    def before_close(self) -> None:
        """Leave a small directory. The caller holds the iteration lock."""
        if self._core.is_writable:
            # Keys may have expired since the last call.
            self._lock.run(self._core.read_time)
            self._compact(_CLOSING_SLACK_BYTES)

    def _excess_bytes(self) -> int:
        """Return by how much the files exceed twice the live data."""
        core = self._core
        if not core.is_writable:
            return 0
        core.free_expired()
        table, log = core.keyspace.table, core.engine.log
        if self._measured != (log, log.segment_count):
            self._tail_bytes = self._measure_tails(log)
            self._measured = (log, log.segment_count)
        used = log.size_bytes + self._tail_bytes + log.segment_count * _SEGMENT_BYTES
        for snapshot in core.engine.manifest.snapshots:
            used += snapshot.size_bytes
        live = table.content_bytes
        return used - live - max(live, table.entry_count * _ENTRY_BYTES)

    def _measure_tails(self, log: Log) -> int:
        """Return the preallocated space that segments keep after a crash or an interrupt."""
        tail_bytes = 0
        for segment in log.catalog()[:-1]:
            with suppress(OSError), closing(self._vfs.open(segment.path)) as file:
                tail_bytes += file.size() - segment.size_bytes
        return tail_bytes

    def _compact(self, excess_bytes_max: int) -> None:
        excess = self._lock.run(self._excess_bytes)
        if excess <= excess_bytes_max:
            return
        try:
            self._copies.replace_log()
        except StorageError as error:
            import logging  # noqa: PLC0415 - slow to import

            # The caller's write is durable, so its call must not fail.
            logging.getLogger("vaylix_storage").warning("cannot compact the store: %s", error)
            self._excess_bytes_max = excess + _SLACK_BYTES
        else:
            self._excess_bytes_max = _SLACK_BYTES
