"""Backup files in a store: bases and pieces, both sealed as snapshots of storage format 4.

Each file has a random salt, and so a key of its own: writers that share the backup key need no
coordination of nonces. All functions block, and hold about a chunk in memory beside a piece.
"""

from __future__ import annotations

import errno
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self, cast

import msgspec

from vaylix_server.interfaces import PermanentStoreError
from vaylix_server.state.ancestry import Ancestry
from vaylix_storage import Batch, SnapshotMeta
from vaylix_storage.errors import (
    CorruptionError,
    ForeignFormatError,
    KeyringError,
    StorageError,
)
from vaylix_storage.offline.internal import SnapshotReader, SnapshotReceiver, SnapshotWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable, Iterator, Sequence

    from vaylix_server.backups.continuous.names import BackupKey, FileName
    from vaylix_server.interfaces import BackupStore, StoredFile
    from vaylix_server.state.restore_report import RestoreReport
    from vaylix_storage import Vfs
    from vaylix_storage.backend import SnapshotSource, SnapshotTransfer


CHUNK_BYTES: Final = 1024 * 1024
# After `has_file` was wrong or has failed, so many checks do without it.
CHECKS_WITHOUT_HAS_FILE: Final = 100
# Every piece repeats them.
_DIRECTORIES_MAX: Final = 32
_HEAD: Final = "head"
_BATCHES: Final = "batches"


class StoreError(StorageError):
    """The backup store has failed, which says nothing about the files in it."""

    @property
    def is_permanent(self) -> bool:
        """Whether a retry is futile until an operator acts."""
        kinds = (PermissionError, PermanentStoreError, NotADirectoryError, IsADirectoryError)
        return isinstance(self.__cause__, kinds)

    @property
    def is_full(self) -> bool:
        """Whether the store says that it lacks space or quota."""
        cause = self.__cause__
        return isinstance(cause, OSError) and cause.errno in {errno.ENOSPC, errno.EDQUOT}


class DamagedFileError(CorruptionError):
    """A backup file is missing, or is not what was written under its name."""

    def __init__(self, file: FileName, path: str, reason: str) -> None:
        super().__init__(reason, path=Path(path), remedy="put it back from a copy of the store")
        self.file = file


class Genesis(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a chain began: in which data directory, and at which entry.

    `seen` has the last serial that the most recent other chains had then. `restored_from` is the
    `Database.version` that the directory was restored from, up to an entry and a time. Pieces of
    older releases lack the fields after it.

    Retention removes chains, so each also repeats what the others show of their database.
    """

    node_id: str
    first_index: int
    seen: dict[str, int]
    restored_from: str | None = None
    restored_index: int = -1
    restored_time: str | None = None
    node_name: str | None = None
    # No file that the node had seen then has a higher uptime.
    seen_uptime_ms: int | None = None
    has_keys: bool = False
    # The first directories that have uploaded to the database.
    directories: tuple[str, ...] = ()
    # The time of the last piece that is known to have added an entry to the database.
    written_ms: int = 0
    ancestry: Ancestry | None = None
    # The time of the first file that the database is known to have had.
    begun_ms: int = 0

    def inheriting(self, other: Genesis, written_ms: int = 0) -> Genesis:
        """Return the same with what another chain of the database knows, and a time of a write."""
        directories = dict.fromkeys((*other.directories, *self.directories, other.node_id))
        ancestries = filter(None, (self.ancestry, other.ancestry))
        restored = self if self.restored_from else other
        return msgspec.structs.replace(
            self,
            restored_from=restored.restored_from,
            restored_index=restored.restored_index,
            restored_time=restored.restored_time,
            directories=tuple(directories)[:_DIRECTORIES_MAX],
            written_ms=max(self.written_ms, other.written_ms, written_ms),
            ancestry=max(ancestries, key=lambda each: each.made_ms, default=None),
            begun_ms=min(filter(None, (self.begun_ms, other.begun_ms)), default=0),
        )

    def after(self, restore: RestoreReport | None) -> Genesis:
        """Return the same for a directory that a restore may have made."""
        if restore is None:
            return self
        return msgspec.structs.replace(
            self,
            restored_from=restore.backup_version,
            restored_index=restore.sequence,
            restored_time=restore.time,
        )


class PieceHead(msgspec.Struct, frozen=True):
    """The first chunk of a piece. Time and revision are those of the header of a dump."""

    genesis: Genesis = msgspec.field(name="origin")  # Stored pieces have this key.
    created_at_ms: int
    source_revision: int | None
    # A node that uploads nothing for longer has ended or is cut off; 0 if the node is stopping.
    next_within_ms: int = 600_000
    # That of the piece that was uploaded before, which this one may have replaced.
    previous_uptime_ms: int = 0


_DECODE_HEAD: Final = msgspec.msgpack.Decoder(PieceHead).decode
_DECODE_BATCHES: Final = msgspec.msgpack.Decoder(tuple[Batch, ...]).decode


@dataclass(frozen=True, slots=True)
class PlainSnapshot:
    """The snapshot of a plugin's backend, whose transfer has a format of its own."""

    source: SnapshotSource
    size_bytes: int

    def close(self) -> None:
        """Close the source."""
        self.source.close()


class BackupFiles:
    """The files of one key in one store. Methods raise `StoreError` and `DamagedFileError`."""

    def __init__(self, store: BackupStore, key: BackupKey) -> None:
        self._store = store
        self.key = key
        self._checks_by_get = 0

    def list(self, prefix: str = "") -> Iterator[StoredFile]:
        """Yield all files of a folder, also foreign ones."""
        with _store_errors("listed"):
            yield from self._store.list(prefix)

    def put(self, file: FileName, sealed: Iterable[bytes]) -> None:
        """Upload a file."""
        self.put_path(self.key.path(file), sealed)

    def put_path(self, path: str, chunks: Iterable[bytes]) -> None:
        """Upload a file under any name."""
        with _store_errors("written"):
            self._store.put(path, chunks)

    def delete(self, file: FileName) -> None:
        """Remove a file."""
        with _store_errors("pruned"):
            self._store.delete(self.key.path(file))

    def exists(self, file: FileName) -> bool:
        """Return whether a file is there. Unless `has_file` finds it, its first chunk is read."""
        if self._checks_by_get > 0:
            self._checks_by_get -= 1
        elif (has_file := getattr(self._store, "has_file", None)) is not None:
            # A proxy that passes all other requests may refuse HEAD, with any status.
            with suppress(OSError):
                if has_file(self.key.path(file)):
                    return True
            self._checks_by_get = CHECKS_WITHOUT_HAS_FILE
        try:
            with closing(self.download(file)) as chunks:
                next(chunks, None)
        except DamagedFileError:
            return False
        return True

    def seal_base(
        self, file: FileName, snapshot: SnapshotTransfer | PlainSnapshot
    ) -> Iterator[bytes]:
        """Yield a snapshot of the node, sealed under the backup key."""
        if isinstance(snapshot, PlainSnapshot):
            return self._seal_chunks(file, snapshot.source)
        return self._seal_transfer(file, snapshot)

    def _seal_chunks(self, file: FileName, source: SnapshotSource) -> Iterator[bytes]:
        sink, begun = _Sink(), None
        writer = self._writer(file, source.meta, sink)
        for section, plain in source.chunks():
            if section != begun:
                writer.begin_section(begun := section)
            # A source does not tell the number of items, and a restore does not need it.
            writer.add(plain, 0)
            yield from sink.take()
        writer.finish()
        yield from sink.take()

    def _seal_transfer(self, file: FileName, snapshot: SnapshotTransfer) -> Iterator[bytes]:
        """Copy the chunks of `wal`, which are compressed already."""
        sink = _Sink()
        receiver = SnapshotReceiver(lambda meta: self._writer(file, meta, sink))
        for offset in range(0, snapshot.size_bytes, CHUNK_BYTES):
            receiver.add(snapshot.read(offset, CHUNK_BYTES))
            yield from sink.take()
        if receiver.info is None:
            raise CorruptionError("the snapshot of this node ends without its end chunk")

    def seal_piece(
        self, file: FileName, head: PieceHead, groups: Iterable[Sequence[Batch]]
    ) -> Sequence[bytes]:
        """Return a piece that has a chunk for each group of batches."""
        sink = _Sink()
        meta = SnapshotMeta(file.last_index, 0, file.time_ms, head.created_at_ms)
        writer = self._writer(file, meta, sink)
        writer.begin_section(_HEAD)
        writer.add(msgspec.msgpack.encode(head), 1)
        writer.begin_section(_BATCHES)
        for batches in groups:
            writer.add(msgspec.msgpack.encode(batches), len(batches))
        writer.finish()
        return sink.take()

    @contextmanager
    def open(
        self,
        file: FileName,
        size_bytes: int,
        on_read: Callable[[int], None] | None = None,
        prefetched: Sequence[bytes] | None = None,
    ) -> Iterator[SnapshotReader]:
        """Stream a file. Its content is authentic chunk by chunk, and whole only at the end."""
        path = self.key.path(file)
        with closing(self.download(file)) as download:
            chunks = download if prefetched is None else iter(prefetched)
            source = cast("Vfs", _Source(chunks, size_bytes, on_read))
            try:
                yield SnapshotReader.open(
                    Path(path), vfs=source, keyring=self.key.keyring, timeline=self.key.mac(file)
                )
            except DamagedFileError:
                raise
            except (CorruptionError, ForeignFormatError, KeyringError) as error:
                raise DamagedFileError(file, path, f"it is damaged: {error.reason}") from error

    def authenticate(self, file: FileName, size_bytes: int) -> None:
        """Read a file to its end."""
        with self.open(file, size_bytes) as reader:
            for _ in reader.chunks():
                pass

    def meta(self, file: FileName, size_bytes: int) -> SnapshotMeta:
        """Return the header of a base, without reading the rest."""
        with self.open(file, size_bytes) as reader:
            return reader.meta

    def head(self, file: FileName, size_bytes: int) -> PieceHead:
        """Return the head of a piece."""
        with self.open(file, size_bytes) as reader:
            return _DECODE_HEAD(next(reader.chunks())[1])

    def batches(
        self, file: FileName, size_bytes: int, prefetched: Sequence[bytes] | None
    ) -> Iterator[Batch]:
        """Yield the batches of a piece."""
        with self.open(file, size_bytes, prefetched=prefetched) as reader:
            for section, plain in reader.chunks():
                if section == _BATCHES:
                    yield from _DECODE_BATCHES(plain)

    def _writer(self, file: FileName, meta: SnapshotMeta, sink: _Sink) -> SnapshotWriter:
        return SnapshotWriter.create(
            Path(self.key.path(file)),
            meta,
            vfs=cast("Vfs", sink),
            keyring=self.key.keyring,
            timeline=self.key.mac(file),
            zstd_level=1,  # Every write passes here, and level 3 takes two to three times as long.
        )

    def download(self, file: FileName) -> Generator[bytes]:
        """Yield the sealed content of a file."""
        path = self.key.path(file)
        with _store_errors("read"):
            try:
                yield from self._store.get(path)
            except FileNotFoundError:
                raise DamagedFileError(file, path, "it is missing") from None


@contextmanager
def _store_errors(participle: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StoreError(
            f"the backup store cannot be {participle}: {error}",
            remedy="check --backup-url, and the store's credentials, permissions and free space",
        ) from error


class _Sink:
    """The calls of a `Vfs` and its file that a `SnapshotWriter` makes; collects what it writes."""

    def __init__(self) -> None:
        self._written: list[bytes] = []

    def take(self) -> list[bytes]:
        written, self._written = self._written, []
        return written

    def create(self, _path: Path) -> Self:
        return self

    def write_at(self, _offset: int, data: bytes) -> None:
        self._written.append(data)

    def _ignore(self, *_paths: Path) -> None:
        pass

    exists = sync = close = rename = sync_directory = _ignore


class _Source:
    """The same for a `SnapshotReader`, which reads a download from its start to its end."""

    def __init__(
        self, chunks: Iterator[bytes], size_bytes: int, on_read: Callable[[int], None] | None
    ) -> None:
        self._chunks = chunks
        self._size_bytes = size_bytes
        self._on_read = on_read
        self._buffer = bytearray()

    def open(self, _path: Path) -> Self:
        return self

    def size(self) -> int:
        return self._size_bytes

    def read_at(self, _offset: int, size: int) -> bytes:
        while len(self._buffer) < size and (chunk := next(self._chunks, None)) is not None:
            self._buffer += chunk
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        if self._on_read is not None:
            self._on_read(len(data))
        return data

    def close(self) -> None:
        pass
