"""Writing and reading snapshots: one file, chunk by chunk, never more than a chunk in memory.

A snapshot is written under a staging name and renamed when it is whole and on the disk; it is
committed once the manifest names it. The reader checks each chunk before it returns it, and the end
chunk before it ends. So only a caller that has read to the end has the state that was written.

A *section* is a named part of a snapshot, such as the keyspace. It consists of *chunks*: blocks of
the caller's bytes, each compressed and encrypted on its own. The *end chunk* closes the file with
the counts and a digest of all data. The *manifest* is a data directory's list of its snapshots.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

import msgspec

from vaylix_storage._vfs import sync_new_name
from vaylix_storage.errors import REPAIR_REMEDY, check_timeline, damage_at, file_errors
from vaylix_storage.format._segment_parts import FormatError, header_errors
from vaylix_storage.format._snapshot_format import (
    CHUNK_HEADER_BYTES,
    SECTIONS_MAX,
    SNAPSHOT_HEADER_BYTES,
    ChunkKind,
    DataPacker,
    SectionCounts,
    SnapshotCipher,
    SnapshotEnd,
    SnapshotHeader,
    SnapshotMeta,
    encode_end,
    encode_header,
    encode_section,
    parse_end,
    parse_header,
    parse_section,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager

    from vaylix_storage._vfs import File, Vfs
    from vaylix_storage.errors import CorruptionError
    from vaylix_storage.keys._keyring import Keyring


_SALT_BYTES: Final = 32
_TAG_BYTES: Final = 16
_CANNOT_READ: Final = "cannot read the snapshot"
# Synced chunk by chunk: a sync of the log meanwhile would have to wait for all that has piled up.
_SYNC_BYTES: Final = 1024 * 1024


class SnapshotInfo(msgspec.Struct, frozen=True):
    """A finished snapshot. `end_tag`, the authentication tag of its last chunk, identifies it."""

    meta: SnapshotMeta
    path: Path
    size_bytes: int
    end_tag: bytes
    key_id: bytes
    sections: tuple[SectionCounts, ...]


class SnapshotWriter:
    """Writes one snapshot; `SnapshotWriter.create` makes one. One thread at a time, any thread.

    Compression, encryption and writing happen in `add`, outside of the interpreter lock. After an
    error the caller may only call `abandon`.
    """

    def __init__(
        self, path: Path, vfs: Vfs, header: SnapshotHeader, cipher: SnapshotCipher, level: int = 3
    ) -> None:
        self._path = path
        self._staging = path.with_name(path.name + ".tmp")
        self._vfs = vfs
        self._header = header
        self._cipher = cipher
        self._packer = DataPacker(level)
        self._digest = hashlib.sha256()
        self._plain_bytes = 0
        # Sections that have ended, and the one that has not.
        self._sections: list[SectionCounts] = []
        self._name: str | None = None
        self._chunk_count = self._item_count = 0
        self._number = self._offset = self._synced_bytes = 0
        self._is_abandoned = False
        # The result of `finish`.
        self.info: SnapshotInfo | None = None
        encoded, self._tag = encode_header(header, cipher)
        if vfs.exists(self._staging):
            vfs.unlink(self._staging)
        self._file = vfs.create(self._staging)
        self._is_open = True
        try:
            self._write(encoded)
        except BaseException:
            self._close()
            raise

    @classmethod
    def create(
        cls,
        path: Path,
        meta: SnapshotMeta,
        *,
        vfs: Vfs,
        keyring: Keyring,
        timeline: bytes,
        random_bytes: Callable[[int], bytes] = os.urandom,
        zstd_level: int = 3,
    ) -> Self:
        """Begin a snapshot that `finish` will name `path`.

        The directory must exist, and `path` must not.
        """
        key_id = keyring.active_key_id
        header = SnapshotHeader(meta, timeline, key_id, random_bytes(_SALT_BYTES))
        cipher = SnapshotCipher(keyring.key(key_id), header.salt)
        with _writing(path):
            return cls(path, vfs, header, cipher, zstd_level)

    @property
    def meta(self) -> SnapshotMeta:
        """The last log entry that this snapshot covers, and the time the snapshot was made."""
        return self._header.meta

    @property
    def is_done(self) -> bool:
        """Whether the snapshot was finished or abandoned."""
        return self.info is not None or self._is_abandoned

    @property
    def is_abandoned(self) -> bool:
        """Whether the snapshot was abandoned. Any thread may read this."""
        return self._is_abandoned

    def begin_section(self, name: str) -> None:
        """End the previous section, if any, and begin the section `name`.

        The caller must use each name only once in a snapshot.
        """
        self._end_section()
        if len(self._sections) >= SECTIONS_MAX or name in {part.name for part in self._sections}:
            raise ValueError(f"there cannot be another section '{name}'")
        self._write_chunk(encode_section(len(self._sections), name))
        self._name = name

    def add(self, plain: bytes, item_count: int) -> None:
        """Write `plain`, which must not be empty, as the next chunk of the current section.

        `item_count` is the number of items, such as keys, that the caller has encoded in `plain`.
        """
        if self._name is None:
            raise ValueError("a chunk belongs to a section")
        self._write_chunk(self._packer.pack(len(self._sections), plain))
        self._digest.update(plain)
        self._plain_bytes += len(plain)
        self._chunk_count += 1
        self._item_count += item_count

    def finish(self) -> SnapshotInfo:
        """Write the end chunk, sync the file, and rename it to its final path."""
        self._end_section()
        sections = tuple(self._sections)
        end = SnapshotEnd(sections, self._plain_bytes, self._digest.digest())
        return self.finish_copy(encode_end(end), sections)

    def copy(self, body: bytes) -> None:
        """Write a chunk that `SnapshotReader.next_body` has read from another snapshot.

        Both snapshots must be of the same state. A writer uses either this method or `add`, not
        both.
        """
        self._write_chunk(body)

    def finish_copy(self, end: bytes, sections: tuple[SectionCounts, ...]) -> SnapshotInfo:
        """Finish a snapshot that was written with `copy`, as `finish` does otherwise.

        `end` is the other snapshot's end chunk, as `SnapshotReader.next_body` has returned it. It
        and `sections` must match the copied chunks.
        """
        self._write_chunk(end)
        with _writing(self._path):
            self._file.sync()
            self._close()
            self._vfs.rename(self._staging, self._path)
            sync_new_name(self._vfs, self._path)
        self.info = SnapshotInfo(
            self.meta, self._path, self._offset, self._tag, self._header.key_id, sections
        )
        return self.info

    def abandon(self) -> None:
        """Close and remove what was written so far; allowed at any time, any number of times.

        After `finish`, this call leaves the file in place. The next `Engine.create_snapshot`
        removes it, unless it was committed.
        """
        if self.is_done:
            self._is_abandoned = True
            return
        try:
            with _writing(self._path):
                self._close()
                if self._vfs.exists(self._staging):
                    self._vfs.unlink(self._staging)
        finally:
            # Not before: then another one may take the staging name.
            self._is_abandoned = True

    def _end_section(self) -> None:
        if self._name is not None:
            self._sections.append(SectionCounts(self._name, self._chunk_count, self._item_count))
            self._name = None
            self._chunk_count = self._item_count = 0

    def _write_chunk(self, body: bytes) -> None:
        if self.is_done:
            raise ValueError("this snapshot has been finished or abandoned")
        self._number += 1
        chunk = self._cipher.seal(
            body, number=self._number, offset=self._offset, previous_tag=self._tag
        )
        with _writing(self._path):
            self._write(chunk)
        self._tag = chunk[-_TAG_BYTES:]

    def _write(self, data: bytes) -> None:
        self._file.write_at(self._offset, data)
        self._offset += len(data)
        if self._offset - self._synced_bytes >= _SYNC_BYTES:
            self._file.sync()
            self._synced_bytes = self._offset

    def _close(self) -> None:
        # Once only: the descriptor may by now belong to another file.
        if self._is_open:
            self._is_open = False
            self._file.close()


def _writing(path: Path) -> AbstractContextManager[None]:
    return file_errors("cannot write the snapshot", path, remedy=REPAIR_REMEDY)


class SnapshotReader:
    """Reads one snapshot; `SnapshotReader.open` makes one. One thread at a time.

    Once `chunks` is exhausted, `sections` has the counts of each section, and `end_tag` the
    authentication tag of the last chunk, which identifies the snapshot.
    """

    def __init__(
        self, path: Path, file: File, keyring: Keyring, expected_end_tag: bytes | None
    ) -> None:
        """Check the header; `file` remains the caller's if this raises."""
        self._expected_end_tag = expected_end_tag
        self._path = path
        self._file = file
        self._is_open = True
        # Where the next chunk begins, and the one before.
        self._offset, self._chunk_offset = SNAPSHOT_HEADER_BYTES, 0
        self._number = 0
        self.header = data = file.read_at(0, SNAPSHOT_HEADER_BYTES)
        header, self._tag = parse_header(data)
        self._cipher = SnapshotCipher(keyring.key(header.key_id), header.salt)
        if self._cipher.header_tag(data) != self._tag:
            raise FormatError("the header of the snapshot was altered, or its key is another one")
        self.meta = header.meta
        self.key_id = header.key_id
        self.timeline = header.timeline
        self.size_bytes = file.size()
        self.sections: tuple[SectionCounts, ...] = ()
        self.end_tag = b""

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        vfs: Vfs,
        keyring: Keyring,
        timeline: bytes | None,
        end_tag: bytes | None = None,
    ) -> Self:
        """Open a snapshot, and check its header.

        The header must name `timeline`, the id of the log's history, unless that is None. With an
        `end_tag`, `chunks` fails at the end unless the last chunk has this authentication tag.
        Raises CorruptionError, KeyringError, ForeignFormatError, FileSystemError. Changes nothing.
        """
        with file_errors(_CANNOT_READ, path):
            file = vfs.open(path)
            try:
                with header_errors(path):
                    reader = cls(path, file, keyring, end_tag)
                if timeline is not None:
                    check_timeline("snapshot", path, reader.timeline, timeline)
            except BaseException:
                file.close()
                raise
        return reader

    def chunks(self) -> Iterator[tuple[str, bytes]]:
        """Yield section name and plain data of each chunk, checked, in order; to be used once.

        What was yielded must not be relied on until the iterator is exhausted: only then is the
        snapshot known to be complete. Raises CorruptionError with path and offset, FileSystemError.
        """
        checker = ChunkChecker()
        while checker.sections is None:
            try:
                with file_errors(_CANNOT_READ, self._path):
                    found = checker.take(self.next_body())
            except FormatError as error:
                raise self.corruption(str(error)) from error
            if found is not None:
                yield found
        self.sections = checker.sections
        if self._offset != self.size_bytes:
            self._chunk_offset = self._offset
            raise self.corruption("bytes follow the end chunk")
        if self._expected_end_tag not in (None, self._tag):
            raise self.corruption("this is not the snapshot that the manifest names")
        self.end_tag = self._tag

    def corruption(self, reason: str) -> CorruptionError:
        """Return the error to raise if the caller finds the last yielded chunk invalid."""
        return damage_at(self._path, self._chunk_offset, reason)

    def close(self) -> None:
        """Close the file; idempotent."""
        if self._is_open:
            self._is_open = False
            self._file.close()

    @property
    def place(self) -> tuple[int, int, bytes]:
        """The position of the next chunk, as an opaque value for `go_to`."""
        return self._offset, self._number, self._tag

    def go_to(self, place: tuple[int, int, bytes]) -> None:
        """Seek to a position that `place` of this reader has returned."""
        self._offset, self._number, self._tag = place

    def next_body(self) -> bytes:
        """Return the next chunk decrypted but still compressed, for `SnapshotWriter.copy`.

        Raises FormatError for a damaged chunk, and OSError.
        """
        self._chunk_offset = offset = self._offset
        self._number += 1
        header = self._file.read_at(offset, CHUNK_HEADER_BYTES)
        sealed_bytes = self._cipher.sealed_bytes(header, offset)
        offset += CHUNK_HEADER_BYTES
        # Before reading: memory is spent only on what the file really has.
        if offset + sealed_bytes > self.size_bytes:
            raise FormatError("a chunk is cut short")
        sealed = self._file.read_at(offset, sealed_bytes)
        body = self._cipher.open(
            header,
            sealed,
            number=self._number,
            offset=self._chunk_offset,
            previous_tag=self._tag,
        )
        self._tag = sealed[-_TAG_BYTES:]
        self._offset = offset + sealed_bytes
        return body


class ChunkChecker:
    """Checks the chunks of a snapshot in order, and at last against what the end chunk says."""

    def __init__(self) -> None:
        self._packer = DataPacker()
        self._digest = hashlib.sha256()
        self._names: list[str] = []
        self._chunk_counts: list[int] = []
        self.plain_bytes = 0
        # None until the end chunk has been checked.
        self.sections: tuple[SectionCounts, ...] | None = None

    def take(self, body: bytes) -> tuple[str, bytes] | None:
        """Return section name and plain data of a data chunk, None for others; FormatError."""
        if body[0] == ChunkKind.DATA:
            return self._note(*self._packer.unpack(body))
        if body[0] == ChunkKind.SECTION:
            self._begin(*parse_section(body))
        elif body[0] == ChunkKind.END:
            self._check_end(parse_end(body))
        else:
            raise FormatError(f"there is no chunk of kind {body[0]}")
        return None

    def _begin(self, section: int, name: str) -> None:
        if section != len(self._names) or name in self._names:
            raise FormatError(f"section '{name}' begins out of order")
        self._names.append(name)
        self._chunk_counts.append(0)

    def _note(self, section: int, plain: bytes) -> tuple[str, bytes]:
        if section != len(self._names) - 1:
            raise FormatError("a chunk does not belong to the section it stands in")
        self._digest.update(plain)
        self.plain_bytes += len(plain)
        self._chunk_counts[-1] += 1
        return self._names[-1], plain

    def _check_end(self, end: SnapshotEnd) -> None:
        counted = list(zip(self._names, self._chunk_counts, strict=True))
        if [(part.name, part.chunk_count) for part in end.sections] != counted:
            raise FormatError("the end chunk lists other sections than there are")
        if end.plain_bytes != self.plain_bytes or end.sha256 != self._digest.digest():
            raise FormatError("the end chunk does not match the chunks before it")
        self.sections = end.sections
