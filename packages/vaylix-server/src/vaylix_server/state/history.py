"""The *history*: the latest changes of the keyspace, taken from the journal of its table. Pure.

- Each command that can write is an *update*, and so are the expiries of one millisecond. Its
  *position* is a revision and a time. Positions rise, and are equal on all nodes.
- Expiries are recorded by time, and not when their keys are freed, which differs between nodes.
- The records stay encoded, in chunks, until somebody reads them. So a write costs no Python code.
- The history *restarts* after a change that has no records, and if time has gone back.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from vaylix_storage.internal import journal

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_storage import Keyspace


# All writes up to a revision, and all expiries up to a time.
Position: TypeAlias = tuple[int, int]
Update: TypeAlias = tuple[Position, list[journal.Record]]

# The default size.
HISTORY_BYTES: Final = 16 * 1024 * 1024
# For one batch, or one step of time. Only what is used takes memory. Not Final: tests lower it.
JOURNAL_BYTES = 16 * 1024 * 1024
_CHUNK_BYTES: Final = 64 * 1024
_CHUNK_OVERHEAD_BYTES: Final = 240
_END: Final = attrgetter("end")
_POSITION: Final = itemgetter(0)


class Chunk(NamedTuple):
    """The records of whole updates, from behind a revision up to a position."""

    revision: int
    end: Position
    data: bytes
    # Set if the chunk is known to have only the update at `end`.
    is_one_update: bool = False

    def records(self) -> list[journal.Record]:
        """Decode the records."""
        return journal.decode_journal(self.data)

    def updates(self, records: list[journal.Record]) -> list[Update]:
        """Group the `records` of this chunk, in order."""
        revision = self.revision
        updates: dict[Position, list[journal.Record]] = {}
        of_write: list[journal.Record] = []
        for record in records:
            if record.action == journal.WRITE:
                revision = record.revision
                of_write = updates[revision, record.time_ms] = [record]
            elif record.action == journal.EXPIRE:
                updates.setdefault((revision, record.time_ms), []).append(record)
            else:
                of_write.append(record)
        return sorted(updates.items(), key=_POSITION)


class History:
    """Keeps about `size_bytes`, and always the newest chunk.

    Keys that have expired up to `time_ms` may have left the table.
    """

    def __init__(self, keyspace: Keyspace, size_bytes: int, time_ms: int) -> None:
        self._table = table = keyspace.table
        table.start_journal(JOURNAL_BYTES)
        keyspace.before_reclaim = self.advance
        self.size_bytes = size_bytes
        self._chunk_bytes = min(_CHUNK_BYTES, size_bytes // 16 or _CHUNK_BYTES)
        # Expiries are recorded up to this time.
        self.time_ms = time_ms
        # No position before it can be read from.
        self.start: Position = (table.revision, time_ms)
        # The size of all chunks so far.
        self.total_bytes = 0
        self.restart_count = 0
        # Called when there is more to read, or the history has restarted.
        self.on_change: Callable[[], None] | None = None
        # Called with each new chunk.
        self.on_chunk: Callable[[Chunk], None] | None = None
        self._chunks: list[Chunk] = []
        self._kept_bytes = 0
        self._generation = table.generation
        # The revision behind the last chunk, and behind the last batch.
        self._sealed_revision = self._batch_revision = table.revision

    @property
    def end(self) -> Position:
        """The position of the present state."""
        return self._table.revision, self.time_ms

    def advance(self, time_ms: int) -> None:
        """Record the expiries up to a time that no later write precedes."""
        if time_ms > self.time_ms:
            self._table.note_expiries(self.time_ms, time_ms)
            self.time_ms = time_ms
            self._note_growth()

    def note_batch(self, time_ms: int) -> None:
        """Take in a batch that has been applied at this time."""
        if time_ms < self.time_ms and self._table.revision != self._batch_revision:
            # The batch may have found a key that was recorded as expired.
            self.time_ms = time_ms
            self._restart()
        self._batch_revision = self._table.revision
        self._note_growth()

    def note_snapshot(self, time_ms: int) -> None:
        """Restart with the keys of a snapshot, which has been taken at this time."""
        self.time_ms = max(self.time_ms, time_ms)
        self._restart()

    def _note_growth(self) -> None:
        size_bytes = self._table.journal_bytes
        if self._generation != self._table.generation:
            self._restart()
        elif size_bytes >= self._chunk_bytes:
            self.seal()
        if size_bytes and self.on_change is not None:
            self.on_change()

    def _restart(self) -> None:
        self._table.take_journal()
        self._chunks.clear()
        self.restart_count += 1
        self.start, self._kept_bytes, self._generation = self.end, 0, self._table.generation
        self._sealed_revision = self._batch_revision = self._table.revision
        if self.on_change is not None:
            self.on_change()

    def seal(self) -> None:
        """Make a chunk of what the journal has. Not during a batch."""
        if not self._table.journal_bytes:
            return
        chunk = Chunk(self._sealed_revision, self.end, self._table.take_journal())
        self._sealed_revision = self._table.revision
        self._kept_bytes += _bytes_of(chunk)
        self.total_bytes += _bytes_of(chunk)
        chunks, count = self._chunks, 0
        while count < len(chunks) and self._kept_bytes > self.size_bytes:
            self._kept_bytes -= _bytes_of(chunks[count])
            self.start = chunks[count].end
            count += 1
        del chunks[:count]
        chunks.append(chunk)
        if self.on_chunk is not None:
            self.on_chunk(chunk)

    def chunk_after(self, position: Position) -> Chunk | None:
        """Return the next chunk behind a position that is not before `start`; None at the end."""
        index = bisect_right(self._chunks, position, key=_END)
        return self._chunks[index] if index < len(self._chunks) else None

    def split(self, chunk: Chunk, updates: list[Update]) -> None:
        """Replace a large chunk by small ones, so that no reader decodes it again."""
        count = len(chunk.data) // _CHUNK_BYTES
        if count < 4 or not updates or chunk.is_one_update:
            return
        parts: list[Chunk] = []
        revision, step = chunk.revision, max(1, len(updates) // count)
        for first in range(0, len(updates), step):
            some = updates[first : first + step]
            data = journal.encode_journal([each for _, records in some for each in records])
            parts.append(Chunk(revision, some[-1][0], data, len(some) == 1))
            revision = some[-1][0][0]
        index = bisect_right(self._chunks, chunk.end, key=_END) - 1
        self._chunks[index : index + 1] = parts
        self._kept_bytes += sum(map(_bytes_of, parts)) - _bytes_of(chunk)

    def has(self, position: Position) -> bool:
        """Return whether a position from any node is one of this history, which must be sealed.

        Revisions follow the clock. So after a return to older data, a position of the lost data
        lies between two revisions, and not behind the last.
        """
        revision, time_ms = position
        if not self.start <= position <= self.end or time_ms > self.time_ms:
            return False
        if (chunk := self.chunk_after(position)) is None:
            return True
        updates = [(chunk.end, [])] if chunk.is_one_update else chunk.updates(chunk.records())
        self.split(chunk, updates)
        known = chunk.revision
        for later, _ in updates:
            if later > position:
                return known == revision and later[1] >= time_ms
            known = later[0]
        return known == revision


def _bytes_of(chunk: Chunk) -> int:
    return _CHUNK_OVERHEAD_BYTES + len(chunk.data)
