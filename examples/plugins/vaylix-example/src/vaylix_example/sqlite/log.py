"""The log: one row for each batch."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import msgspec

from vaylix_example.sqlite.database import Database, decode
from vaylix_storage import ENTRY_BYTES_MAX, Batch, HardState
from vaylix_storage.errors import (
    CorruptionError,
    EntryTooLargeError,
    FileSystemError,
    LogOrderError,
    LogPoisonedError,
)


class Log:
    """A `LogPort` and a `GroupLogPort`. Each change is one durable transaction."""

    segment_count = 1
    # An append waits for the disk, so the server must call it in a thread.
    appends_at_once = False
    first_index: int
    last_index: int
    size_bytes: int
    _last_term: int

    def __init__(self, database: Database) -> None:
        self._database = database
        self._failure: FileSystemError | None = None
        self.hard_state = database.get("hard_state", HardState) or HardState()
        self._load_bounds()

    @property
    def durable_index(self) -> int:
        """Every entry is durable once it is appended."""
        return self.last_index

    def append(self, batches: Sequence[Batch], hard_state: HardState | None = None) -> None:
        """Write the batches and the hard state, or nothing."""
        index, term, size_bytes = self.last_index, self._last_term, self.size_bytes
        with self.transaction():
            for batch in batches:
                if len(batch.payload) > ENTRY_BYTES_MAX:
                    raise EntryTooLargeError(f"batch {batch.first_index} is too large")
                if batch.first_index != index + 1 or batch.term < term:
                    raise LogOrderError(f"batch {batch.first_index} cannot follow entry {index}")
                if not batch.verify():
                    raise CorruptionError(f"batch {batch.first_index} has a wrong checksum")
                index, term, data = batch.last_index, batch.term, msgspec.msgpack.encode(batch)
                self._database.execute("INSERT INTO log VALUES (?, ?, ?)", index, term, data)
                size_bytes += len(data)
            if hard_state is not None:
                self._database.put("hard_state", hard_state)
        self.last_index, self._last_term, self.size_bytes = index, term, size_bytes
        self.hard_state = hard_state or self.hard_state

    def sync(self) -> None:
        """Raise if the log has failed or is closed; `append` has synced already."""
        with self.transaction():
            pass

    def read(
        self, first_index: int, *, last_index: int | None = None, bytes_max: int | None = None
    ) -> Iterator[Batch]:
        """Stream batches, without those that are appended after this call."""
        if not self.first_index <= first_index <= self.last_index + 1:
            raise LogOrderError(f"entry {first_index} is not in the log")
        end = self.last_index if last_index is None else min(last_index, self.last_index)
        return self._batches(first_index, end, bytes_max)

    def truncate_after(self, index: int) -> None:
        """Remove the entries after `index`."""
        with self.transaction():
            self._database.execute("DELETE FROM log WHERE last_index > ?", index)
            self._load_bounds()

    def reset(self, index: int, term: int) -> None:
        """Remove all entries, and continue after `index`."""
        with self.transaction():
            self._database.execute("DELETE FROM log")
            self.remove_through(index, term)

    def remove_through(self, index: int, term: int) -> None:
        """Remove the entries up to `index`, which ends a batch of this term."""
        with self.transaction():
            self._database.execute("DELETE FROM log WHERE last_index <= ?", index)
            self._database.put("base", (index, term))
            self._load_bounds()

    def has(self, index: int, term: int) -> bool:
        """Return whether a batch of this term ends with `index`."""
        query = "SELECT 1 FROM log WHERE last_index = ? AND term = ?"
        return bool(self._database.execute(query, index, term))

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Change the log. After a failed write the disk is in doubt, so all later ones fail."""
        if self._failure is not None:
            raise LogPoisonedError(f"an earlier write has failed: {self._failure}")
        try:
            with self._database.transaction():
                yield
        except FileSystemError as error:
            self._failure = error
            raise

    def _load_bounds(self) -> None:
        execute = self._database.execute
        base = self._database.get("base", tuple[int, int]) or (0, 0)
        rows = execute("SELECT last_index, term FROM log ORDER BY last_index DESC LIMIT 1")
        last: tuple[int, int] = rows[0] if rows else base
        self.first_index = base[0] + 1
        self.last_index, self._last_term = last
        self.size_bytes = int(execute("SELECT total(length(batch)) FROM log")[0][0])

    def _batches(self, index: int, end: int, bytes_max: int | None) -> Iterator[Batch]:
        query = "SELECT batch FROM log WHERE last_index >= ? ORDER BY last_index LIMIT 1"
        size_bytes = 0
        while index <= end:
            rows = self._database.execute(query, index)
            batch = decode(rows[0][0], Batch) if rows else None
            if batch is None or batch.first_index > index or not batch.verify():
                raise CorruptionError(f"entry {index} is damaged", path=self._database.path)
            yield batch
            index, size_bytes = batch.last_index + 1, size_bytes + len(batch.payload)
            if bytes_max is not None and size_bytes >= bytes_max:
                return
