"""A snapshot on its way to another node: opened by the sender, sealed anew by the receiver.

What is sent is the file with each chunk opened, still compressed. Everything stands where it does
in the file, so the size is known at once, and a transfer can resume at any byte:

    header   the 256 bytes of the file, of which the receiver uses what they say of the state
    chunk    length of the body 4, little endian | 20 bytes zero | body

The receiver checks every chunk as a reader of the file does, and writes it with keys and timeline
of its own. The caller must secure the transport.
"""

from __future__ import annotations

from bisect import bisect_right
from struct import Struct
from typing import TYPE_CHECKING, Final

from vaylix_storage.errors import CorruptionError, FileSystemError
from vaylix_storage.format._segment_parts import FormatError
from vaylix_storage.format._snapshot_format import (
    SEALED_BYTES_MAX,
    SNAPSHOT_HEADER_BYTES,
    parse_header,
)
from vaylix_storage.snapshot._snapshot import ChunkChecker

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_storage.format._snapshot_format import SnapshotMeta
    from vaylix_storage.snapshot._snapshot import SnapshotInfo, SnapshotReader, SnapshotWriter


# As long as what a sealed chunk has beside its body.
_PREFIX: Final = Struct("<I20x")
# Distance between the positions that a sender remembers for seeking back.
_MARK_BYTES: Final = 1024 * 1024


class SnapshotSender:
    """Reads a snapshot in its wire format. One thread at a time; close it last.

    The file stays readable when it is removed meanwhile. `transfer_id` identifies it uniquely.
    """

    __slots__ = ("_marks", "_part", "_part_offset", "_reader", "index", "size_bytes", "transfer_id")

    def __init__(self, reader: SnapshotReader, end_tag: bytes) -> None:
        self._reader = reader
        self.index = reader.meta.index
        self.size_bytes = reader.size_bytes
        self.transfer_id = end_tag
        # What was opened last, and where it stands.
        self._part, self._part_offset = reader.header, 0
        self._marks = [reader.place]

    def read(self, offset_bytes: int, bytes_max: int) -> bytes:
        """Return a byte range; a long seek is slow. Raises CorruptionError, FileSystemError."""
        if offset_bytes < self._part_offset:
            self._seek_back(offset_bytes)
        chunks: list[bytes] = []
        end = min(offset_bytes + bytes_max, self.size_bytes)
        while offset_bytes < end:
            start = offset_bytes - self._part_offset
            if start >= len(self._part):
                self._open_next()
                continue
            chunk = self._part[start : start + end - offset_bytes]
            chunks.append(chunk)
            offset_bytes += len(chunk)
        return b"".join(chunks)

    def close(self) -> None:
        """Close the file; idempotent."""
        self._reader.close()

    def _seek_back(self, offset_bytes: int) -> None:
        position = bisect_right(self._marks, offset_bytes, key=lambda mark: mark[0])
        mark = self._marks[max(position - 1, 0)]
        self._reader.go_to(mark)
        self._part, self._part_offset = b"", mark[0]
        if position == 0:
            self._part, self._part_offset = self._reader.header, 0

    def _open_next(self) -> None:
        place = self._reader.place
        if place[0] >= self._marks[-1][0] + _MARK_BYTES:
            self._marks.append(place)
        try:
            body = self._reader.next_body()
        except FormatError as error:
            raise self._reader.corruption(str(error)) from error
        except OSError as error:
            raise FileSystemError(f"cannot read the snapshot: {error}") from error
        self._part, self._part_offset = _PREFIX.pack(len(body)) + body, place[0]


class SnapshotReceiver:
    """Writes a snapshot from the bytes that a `SnapshotSender` has read. One thread at a time.

    `create` begins the file for the state that the header describes. `item_count` is known only at
    the end.
    """

    __slots__ = ("_buffer", "_checker", "_create", "_writer", "info", "item_count")

    def __init__(self, create: Callable[[SnapshotMeta], SnapshotWriter]) -> None:
        self._create = create
        self._buffer = bytearray()
        self._checker = ChunkChecker()
        self._writer: SnapshotWriter | None = None
        # Set once all of it has arrived, fits together, and is on the disk.
        self.info: SnapshotInfo | None = None
        self.item_count = 0

    @property
    def plain_bytes(self) -> int:
        """The size of the content that has arrived."""
        return self._checker.plain_bytes

    def add(self, piece: bytes) -> None:
        """Accept the next bytes.

        Raises CorruptionError when the bytes are not those of a snapshot, and subclasses of
        StorageError when it cannot be written; then only `abandon` is left.
        """
        self._buffer += piece
        try:
            self._parse_chunks()
        except FormatError as error:
            raise CorruptionError(f"what another node sends is no snapshot: {error}") from error

    def abandon(self) -> None:
        """Remove an unfinished file; allowed at any time, any number of times."""
        if self._writer is not None:
            self._writer.abandon()

    def _parse_chunks(self) -> None:
        buffer, position = self._buffer, 0
        if self._writer is None:
            if len(buffer) < SNAPSHOT_HEADER_BYTES:
                return
            header, _ = parse_header(bytes(buffer[:SNAPSHOT_HEADER_BYTES]))
            self._writer = self._create(header.meta)
            position = SNAPSHOT_HEADER_BYTES
        while len(buffer) - position >= _PREFIX.size:
            (length,) = _PREFIX.unpack_from(buffer, position)
            if not 0 < length <= SEALED_BYTES_MAX:
                raise FormatError(f"a chunk cannot have {length} bytes")
            start = position + _PREFIX.size
            if len(buffer) < start + length:
                break
            position = start + length
            self._write_chunk(self._writer, bytes(buffer[start:position]))
        del buffer[:position]

    def _write_chunk(self, writer: SnapshotWriter, body: bytes) -> None:
        if self.info is not None:
            raise FormatError("bytes follow the end chunk")
        self._checker.take(body)
        if (sections := self._checker.sections) is None:
            writer.copy(body)
        else:
            self.info = writer.finish_copy(body, sections)
            self.item_count = sum(section.item_count for section in sections)
