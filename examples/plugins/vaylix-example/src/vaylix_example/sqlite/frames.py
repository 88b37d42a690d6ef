"""One snapshot as a sequence of frames. Each frame is a row, and is sent to other nodes as it is.

    frame    length of the body 4 | CRC-32 of the body 4 | body

The first body is the `SnapshotMeta`, the last one is empty, and each other one is a chunk.
"""

import uuid
import zlib
from collections.abc import Iterator
from struct import Struct
from typing import NamedTuple

import msgspec

from vaylix_example.sqlite.database import Database, decode
from vaylix_storage import SnapshotMeta
from vaylix_storage.errors import CorruptionError

_HEADER = Struct("<II")
# Bounds the buffer of a receiver; the chunks of a server are much smaller.
_BODY_BYTES_MAX = 64 * 1024 * 1024


class _Chunk(NamedTuple):
    section: str
    plain: bytes
    item_count: int


class Snapshot(NamedTuple):
    """A snapshot whose frames are all stored."""

    id: bytes
    meta: SnapshotMeta
    size_bytes: int


class Frames:
    """The table of frames. A snapshot is deleted when its last user releases it."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self._users: dict[object, bytes] = {}

    def retain(self, user: object, snapshot_id: bytes) -> None:
        """Keep a snapshot until `release`."""
        with self.database.lock:
            self._users[user] = snapshot_id

    def release(self, user: object) -> None:
        """End a use; idempotent."""
        with self.database.lock:
            snapshot_id = self._users.pop(user, None)
            if snapshot_id not in (None, *self._users.values()) and not self.database.is_closed:
                self.database.execute("DELETE FROM frames WHERE snapshot = ?", snapshot_id)


class Writer:
    """A `SnapshotSink`."""

    def __init__(self, frames: Frames, meta: SnapshotMeta) -> None:
        self.meta = meta
        self.finished: Snapshot | None = None
        self.is_abandoned = False
        self._frames = frames
        self._id = uuid.uuid4().bytes
        self._size_bytes = 0
        self._section = ""
        self._write(msgspec.msgpack.encode(meta))
        frames.retain(self, self._id)

    def begin_section(self, name: str) -> None:
        """Name the section of the next chunks."""
        self._section = name

    def add(self, plain: bytes, item_count: int) -> None:
        """Store a chunk."""
        self._write(msgspec.msgpack.encode(_Chunk(self._section, plain, item_count)))

    def finish(self) -> None:
        """Store the last frame."""
        self._write(b"")
        self.finished = Snapshot(self._id, self.meta, self._size_bytes)

    def abandon(self) -> None:
        """Delete the snapshot, unless it was committed."""
        self.is_abandoned = True
        self._frames.release(self)

    def _write(self, body: bytes) -> None:
        frame = _HEADER.pack(len(body), zlib.crc32(body)) + body
        self._size_bytes += len(frame)
        statement = "INSERT INTO frames VALUES (?, ?, ?)"
        self._frames.database.execute(statement, self._id, self._size_bytes, frame)


class Reader:
    """A `SnapshotSource` and a `SnapshotTransfer`. It outlives the replacement of its snapshot."""

    def __init__(self, frames: Frames, snapshot: Snapshot) -> None:
        self.transfer_id, self.meta, self.size_bytes = snapshot
        self.index = snapshot.meta.index
        self._frames = frames
        frames.retain(self, snapshot.id)

    def chunks(self) -> Iterator[tuple[str, bytes]]:
        """Yield each chunk with its section."""
        for start, frame in self._between(0, self.size_bytes):
            if start and (body := frame[_HEADER.size :]):
                yield decode(body, _Chunk)[:2]

    def read(self, offset_bytes: int, bytes_max: int) -> bytes:
        """Return a byte range of the frames."""
        end = min(offset_bytes + bytes_max, self.size_bytes)
        return b"".join(
            frame[max(offset_bytes - start, 0) : end - start]
            for start, frame in self._between(offset_bytes, end)
        )

    def close(self) -> None:
        """Release the snapshot."""
        self._frames.release(self)

    def _between(self, offset: int, end: int) -> Iterator[tuple[int, bytes]]:
        """Yield the verified frames that overlap a byte range, each with its offset."""
        query = """SELECT end_offset - length(frame), frame FROM frames
            WHERE snapshot = ? AND end_offset > ? ORDER BY end_offset LIMIT 1"""
        while offset < end:
            rows = self._frames.database.execute(query, self.transfer_id, offset)
            if not rows or rows[0][0] > offset:
                raise CorruptionError("a frame of the snapshot is missing")
            start, frame = rows[0]
            _verified_body(frame)
            yield start, frame
            offset = start + len(frame)


class Receiver:
    """An `IncomingSnapshot` and a `MeasuredSnapshot`."""

    def __init__(self, frames: Frames) -> None:
        self.plain_bytes = self.item_count = 0
        self._frames = frames
        self._buffer = bytearray()
        self._writer: Writer | None = None

    @property
    def info(self) -> Snapshot | None:
        """The snapshot, once its last frame is stored."""
        return None if self._writer is None else self._writer.finished

    def add(self, piece: bytes) -> None:
        """Store the frames that these bytes complete."""
        self._buffer += piece
        while len(self._buffer) >= _HEADER.size:
            length, _ = _HEADER.unpack_from(self._buffer)
            if length > _BODY_BYTES_MAX or self.info is not None:
                raise CorruptionError("the leader sends no snapshot of --storage-backend sqlite")
            end = _HEADER.size + length
            if len(self._buffer) < end:
                return
            self._store(_verified_body(bytes(self._buffer[:end])))
            del self._buffer[:end]

    def abandon(self) -> None:
        """Delete the snapshot, unless it was installed."""
        if self._writer is not None:
            self._writer.abandon()

    def _store(self, body: bytes) -> None:
        if self._writer is None:
            self._writer = Writer(self._frames, decode(body, SnapshotMeta))
        elif body:
            section, plain, item_count = decode(body, _Chunk)
            self._writer.begin_section(section)
            self._writer.add(plain, item_count)
            self.plain_bytes += len(plain)
            self.item_count += item_count
        else:
            self._writer.finish()


def _verified_body(frame: bytes) -> bytes:
    body = frame[_HEADER.size :]
    if not frame.startswith(_HEADER.pack(len(body), zlib.crc32(body))):
        raise CorruptionError("a frame of the snapshot has a wrong checksum")
    return body
