"""The SQLite connection, which all threads of the server share."""

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import RLock
from typing import Any, TypeVar

import msgspec

from vaylix_storage import RealVfs
from vaylix_storage.errors import CorruptionError, FileSystemError, LogClosedError

T = TypeVar("T")

# The exclusive lock keeps a second server out. Every commit is synced.
_SCHEMA = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
PRAGMA fullfsync = ON;
CREATE TABLE IF NOT EXISTS metadata (name TEXT PRIMARY KEY, value BLOB);
CREATE TABLE IF NOT EXISTS log (last_index INTEGER PRIMARY KEY, term INTEGER, batch BLOB);
CREATE TABLE IF NOT EXISTS frames (
    snapshot BLOB, end_offset INTEGER, frame BLOB, PRIMARY KEY (snapshot, end_offset)
);
"""


def decode(data: bytes, kind: type[T]) -> T:
    """Decode MessagePack; raises CorruptionError."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptionError(f"a record is damaged: {error}") from error


class Database:
    """Serializes access, and turns the errors of SQLite into those that the server handles."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.lock = RLock()
        self.is_closed = False
        with self._access(), ExitStack() as on_failure:
            RealVfs().make_directory(path.parent)
            path.touch(mode=0o600)
            self._connection = sqlite3.connect(
                path, timeout=0, isolation_level=None, check_same_thread=False
            )
            on_failure.callback(self.close)
            self._connection.executescript(_SCHEMA)
            on_failure.pop_all()

    def execute(self, statement: str, *values: object) -> list[Any]:
        """Return the rows of a statement. Outside of `transaction` it commits at once."""
        with self._access():
            return self._connection.execute(statement, values).fetchall()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit the statements of the block together. An inner block joins the outer one."""
        with self._access():
            if self._connection.in_transaction:
                yield
                return
            with self._connection:
                self.execute("BEGIN")
                yield

    def get(self, name: str, kind: type[T]) -> T | None:
        """Return a value of the metadata."""
        rows = self.execute("SELECT value FROM metadata WHERE name = ?", name)
        return decode(rows[0][0], kind) if rows else None

    def put(self, name: str, value: object) -> None:
        """Store a value of the metadata."""
        self.execute("REPLACE INTO metadata VALUES (?, ?)", name, msgspec.msgpack.encode(value))

    def close(self) -> None:
        """Release the file; idempotent."""
        with self.lock:
            self.is_closed = True
            self._connection.close()

    @contextmanager
    def _access(self) -> Iterator[None]:
        with self.lock:
            if self.is_closed:
                raise LogClosedError("the database has been closed")
            try:
                yield
            except (sqlite3.Error, OSError) as error:
                raise FileSystemError(str(error), path=self.path) from error
