"""Building a whole new data directory from a state: for migrations and restores.

The new directory begins a new history: fresh ids, a fresh timeline, fresh keys. Its first
snapshot holds the state at an index and is marked as installed, so that the log begins after it.
Nothing can start in it before it is finished; see `_staging`.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from vaylix_storage._names import IDENTITY_NAME, KEYRING_NAME, MANIFEST_NAME, SNAPSHOTS_NAME
from vaylix_storage.directory._directory import DataDirectory, NodeIdentity
from vaylix_storage.directory._staging import begin_building
from vaylix_storage.errors import CorruptionError, FileSystemError, file_errors
from vaylix_storage.format._batch import IDENTITY, Batch, HardState
from vaylix_storage.keys._keyring import Keyring
from vaylix_storage.keyspace._keyspace_snapshot import KeyspaceDump
from vaylix_storage.log._log import Log
from vaylix_storage.log._options import LogBase, LogOptions, SyncPolicy
from vaylix_storage.snapshot._manifest import (
    Manifest,
    ManifestEntry,
    load_manifest,
    snapshot_name,
    store_manifest,
)
from vaylix_storage.snapshot._snapshot import SnapshotInfo, SnapshotReader, SnapshotWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.format._snapshot_format import SnapshotMeta
    from vaylix_storage.keys._key_providers import KeyProvider
    from vaylix_storage.keyspace._keyspace import Keyspace


KEYSPACE_SECTION: Final = "keyspace"
# Batches are put together until a frame has this much.
_FRAME_BYTES: Final = 1024 * 1024


class Section(NamedTuple):
    """A named part of a snapshot, such as the keyspace.

    `chunks` yields pairs of encoded bytes and the number of items in them, and may do so lazily. A
    chunk has at most 33 MiB.
    """

    name: str
    chunks: Iterable[tuple[bytes, int]]


class NewHistory(NamedTuple):
    """The content of a new directory: a state at an index, and the committed entries after it."""

    meta: SnapshotMeta
    sections: Iterable[Section]
    batches: Iterable[Batch] = ()


class BuiltDirectory(msgspec.Struct, frozen=True):
    """The result of a build. `log_digest` is the SHA-256 of all batches after the snapshot."""

    path: Path
    identity: NodeIdentity
    snapshot: SnapshotInfo
    last_index: int
    log_digest: bytes


def keyspace_section(keyspace: Keyspace) -> Section:
    """Return a keyspace as a section. It must not change before the last chunk was taken."""
    return Section(KEYSPACE_SECTION, _keyspace_chunks(keyspace))


def _keyspace_chunks(keyspace: Keyspace) -> Iterator[tuple[bytes, int]]:
    with closing(KeyspaceDump(keyspace.begin_iteration())) as dump:
        while (chunk := dump.next_chunk()) is not None:
            yield chunk


def build_directory(
    path: Path,
    history: NewHistory,
    *,
    vfs: Vfs,
    provider: KeyProvider,
    random_bytes: Callable[[int], bytes] = os.urandom,
) -> BuiltDirectory:
    """Make a data directory that holds a state, and entries that follow on it.

    `path` must not exist, or must be without data of Vaylix. Everything is on the disk when this
    returns. The directory stays unfinished for what the caller adds to it, until the caller calls
    `finish_building`.

    Raises subclasses of StorageError and leaves the unfinished directory: remove it with
    `remove_built`.
    """
    with file_errors("cannot build the directory", path):
        if vfs.exists(path / IDENTITY_NAME):
            raise FileSystemError(
                "there is a data directory already", path=path, remedy="choose an empty directory"
            )
        begin_building(path, vfs)
        directory = DataDirectory.open(
            path, vfs=vfs, random_bytes=random_bytes, is_being_built=True
        )
        with closing(directory):
            keyring = directory.open_keyring(
                provider, created_at_ms=history.meta.created_at_ms, random_bytes=random_bytes
            )
            snapshot = _write_snapshot(directory, keyring, vfs, history, random_bytes)
            last_index, digest = _write_log(directory, keyring, vfs, history, random_bytes)
    return BuiltDirectory(path, directory.identity, snapshot, last_index, digest)


def read_back(
    built: BuiltDirectory,
    *,
    vfs: Vfs,
    provider: KeyProvider,
    on_chunk: Callable[[str, bytes], None] = lambda _section, _plain: None,
    on_batch: Callable[[Batch], None] = lambda _batch: None,
) -> None:
    """Open a directory that was built as a node would, and compare all of it with what was written.

    `on_chunk` gets section and chunk, `on_batch` each batch after the snapshot, in order. Raises
    CorruptionError for a difference, and other subclasses of StorageError.
    """
    path, digest = built.path, hashlib.sha256()
    with (
        file_errors("cannot read back", path),
        closing(DataDirectory.open(path, vfs=vfs, is_being_built=True)) as directory,
    ):
        keyring = Keyring.load(path / KEYRING_NAME, vfs=vfs, provider=provider)
        entry = load_manifest(
            path / MANIFEST_NAME, vfs=vfs, keyring=keyring, timeline=directory.timeline
        ).current
        # The tag identifies the end chunk, with whose digest the reader compares all chunks.
        if entry is None or (entry.meta, entry.end_tag) != (
            built.snapshot.meta,
            built.snapshot.end_tag,
        ):
            raise not_as_written(path)
        reader = SnapshotReader.open(
            built.snapshot.path,
            vfs=vfs,
            keyring=keyring,
            timeline=directory.timeline,
            end_tag=entry.end_tag,
        )
        with closing(reader):
            for name, plain in reader.chunks():
                on_chunk(name, plain)
        # Not as installed: a log that does not reach its base is a mistake here.
        base = LogBase(entry.meta.index, entry.meta.term, installed=False)
        log = _open_log(directory, keyring, vfs, base, os.urandom, must_exist=True)
        try:
            for batch in log.read(entry.meta.index + 1):
                _note(digest, batch)
                on_batch(batch)
            log.close()
        finally:
            log.abandon()
    if (log.last_index, digest.digest()) != (built.last_index, built.log_digest):
        raise not_as_written(path)


def not_as_written(path: Path) -> CorruptionError:
    """Return the error for a built directory that does not hold what it was given."""
    return CorruptionError(
        "what was written is not what is read back",
        path=path,
        offset=0,
        remedy="check the disk and the memory of this machine; the original is untouched",
    )


def _note(digest: hashlib._Hash, batch: Batch) -> None:
    identity = (batch.first_index, batch.count, batch.term, batch.kind, batch.timestamp_ms)
    digest.update(IDENTITY.pack(*identity))
    digest.update(batch.payload)


def _write_snapshot(
    directory: DataDirectory,
    keyring: Keyring,
    vfs: Vfs,
    history: NewHistory,
    random_bytes: Callable[[int], bytes],
) -> SnapshotInfo:
    meta = history.meta
    path = directory.path / SNAPSHOTS_NAME / snapshot_name(meta.index)
    vfs.make_directory(path.parent)
    writer = SnapshotWriter.create(
        path,
        meta,
        vfs=vfs,
        keyring=keyring,
        timeline=directory.timeline,
        random_bytes=random_bytes,
    )
    try:
        for name, chunks in history.sections:
            writer.begin_section(name)
            for plain, item_count in chunks:
                writer.add(plain, item_count)
        info = writer.finish()
    except BaseException:
        writer.abandon()
        raise
    entry = ManifestEntry(
        meta=meta,
        size_bytes=info.size_bytes,
        end_tag=info.end_tag,
        key_id=info.key_id,
        installed=True,
    )
    manifest = Manifest(directory.timeline, (entry,))
    store_manifest(directory.path / MANIFEST_NAME, manifest, vfs=vfs, keyring=keyring)
    return info


def _write_log(
    directory: DataDirectory,
    keyring: Keyring,
    vfs: Vfs,
    history: NewHistory,
    random_bytes: Callable[[int], bytes],
) -> tuple[int, bytes]:
    """Return the last index, and the digest of the batches."""
    meta, digest = history.meta, hashlib.sha256()
    base = LogBase(meta.index, meta.term, installed=True)
    log = _open_log(directory, keyring, vfs, base, random_bytes, must_exist=False)
    directory.mark_log_begun()
    try:
        term = meta.term
        frame: list[Batch] = []
        frame_bytes = 0
        for batch in history.batches:
            _note(digest, batch)
            frame.append(batch)
            frame_bytes += len(batch.payload)
            term = batch.term
            if frame_bytes >= _FRAME_BYTES:
                log.append(frame)
                frame, frame_bytes = [], 0
        log.append(frame)
        log.append((), HardState(term=term, commit=log.last_index))
        log.sync()
        log.close()
    except BaseException:
        log.abandon()
        raise
    return log.last_index, digest.digest()


def _open_log(
    directory: DataDirectory,
    keyring: Keyring,
    vfs: Vfs,
    base: LogBase,
    random_bytes: Callable[[int], bytes],
    *,
    must_exist: bool,
) -> Log:
    return Log.open(
        directory.wal_path,
        vfs=vfs,
        keyring=keyring,
        options=LogOptions(
            timeline=directory.timeline,
            must_exist=must_exist,
            sync_policy=SyncPolicy.BUFFERED,
            base=base,
        ),
        random_bytes=random_bytes,
    )
