"""A restore in the log: begin, chunks, commit.

A dump may be larger than an entry of the log can be. So the new keyspace is built beside the live
one, chunk by chunk, and replaces it with one command. Reads and writes go on meanwhile; the commit
discards what was written.

The time of the begin decides which entries are dead, for all chunks alike: so the count is that of
one moment, and the last of several entries with one key wins among those that were alive then.

No unfinished restore stays in memory for ever. A restore ends with its commit, is dropped by the
begin of another one, and is given up by the first batch or expiry step whose time is five minutes
behind its last command: its sender is gone, or a new leader does not know about it. Times of
batches never go back, so all nodes give it up before the same command. CLEAR does not touch it: the
restore still replaces whatever is there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_storage.keyspace._entry import make_entry
from vaylix_storage.keyspace._results import Answer, CommandFailure, FailureCode

if TYPE_CHECKING:
    from vaylix_storage import commands as c
    from vaylix_storage.keyspace._results import SimpleResult
    from vaylix_storage.keyspace._table import Table


# After that long without a command of its own, a restore is given up.
RESTORE_IDLE_MS_MAX: Final = 5 * 60 * 1000


class Restore:
    """A keyspace under construction: what its chunks have brought so far."""

    def __init__(self, restore_id: bytes, now_ms: int, revision: int, table: Table) -> None:
        self.restore_id = restore_id
        # That of its begin, which no other write has; all its entries get it.
        self._revision = revision
        self.table = table
        self.chunk_count = 0
        # Every entry that was alive, also those that a later one with the same key replaced.
        self.entry_count = 0
        self._begun_at_ms = now_ms
        self._gives_up_at_ms = now_ms + RESTORE_IDLE_MS_MAX

    def is_given_up(self, now_ms: int) -> bool:
        """Return whether it has timed out."""
        return now_ms >= self._gives_up_at_ms

    def add(self, chunk: c.RestoreChunk | c.RestoreTypedChunk, now_ms: int) -> SimpleResult:
        """Add the entries of a chunk, unless it belongs to another restore."""
        if chunk.restore_id != self.restore_id:
            return CommandFailure(FailureCode.NO_SUCH_RESTORE)
        self._gives_up_at_ms = now_ms + RESTORE_IDLE_MS_MAX
        self.chunk_count += 1
        put, revision, begun_at_ms = self.table.put, self._revision, self._begun_at_ms
        live = [row for row in chunk.entries if not 0 < row[3] <= begun_at_ms]
        for row in live:
            kind = row[4] if len(row) > 4 else 0
            put(row[0], make_entry(row[1], row[2] or 1, row[3], revision, kind))
        self.entry_count += len(live)
        return Answer.OK
