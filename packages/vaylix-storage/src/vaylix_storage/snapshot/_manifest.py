"""The manifest: the committed snapshots, in `manifest.bin`. It is the commit point of a snapshot.

It is a `SignedFile`, signed by the storage key that its body names. The body is
[timeline, key id, [[index, term, timestamp ms, created ms, file bytes, tag of the end chunk,
key id, installed], ...]], oldest first.

A snapshot is written, synced and renamed before the manifest names it. So all that the manifest
names is on the disk, and a file in `snapshots/` that it does not name is an orphan.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from vaylix_storage._vfs import Vfs, read_file, replace_file_durably
from vaylix_storage.errors import (
    REPAIR_REMEDY,
    RESTORE_REMEDY,
    check_timeline,
    damage_at,
    file_errors,
)
from vaylix_storage.format._segment_parts import header_errors
from vaylix_storage.format._signed_file import BODY_OFFSET, SignedFile
from vaylix_storage.format._snapshot_format import SnapshotMeta

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage.keys._keyring import Keyring


_FILE_BYTES_MAX: Final = 1024 * 1024

_SNAPSHOT_NAME: Final = re.compile(r"(0|[1-9][0-9]*)\.snapshot")

_Count = Annotated[int, msgspec.Meta(ge=0)]


def snapshot_name(index: int) -> str:
    """Return the name of the snapshot that ends with an entry."""
    return f"{index}.snapshot"


def parse_snapshot_name(name: str) -> int | None:
    """Return the index in the name of a snapshot; None for any other file."""
    match = _SNAPSHOT_NAME.fullmatch(name)
    return None if match is None else int(match[1])


class ManifestEntry(msgspec.Struct, frozen=True):
    """A committed snapshot.

    `end_tag` is the authentication tag of its last chunk, which identifies the file.

    `installed` says that it came from a peer or a restore, so the log may end before the snapshot's
    last entry, or have another Raft term there. In these two cases, opening the directory discards
    the log's entries.
    """

    meta: SnapshotMeta
    size_bytes: int
    end_tag: bytes
    key_id: bytes
    installed: bool


class Manifest(msgspec.Struct, frozen=True):
    """The committed snapshots of a data directory, oldest first; their indexes rise."""

    timeline: bytes
    snapshots: tuple[ManifestEntry, ...] = ()

    @property
    def current(self) -> ManifestEntry | None:
        """The newest snapshot, from which a start loads the state; None if there is none."""
        return self.snapshots[-1] if self.snapshots else None


class _Row(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    index: _Count
    term: _Count
    timestamp_ms: _Count
    created_at_ms: _Count
    size_bytes: _Count
    end_tag: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    key_id: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    installed: bool


class _Body(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    timeline: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    mac_key_id: bytes
    rows: tuple[_Row, ...]


_FILE: Final = SignedFile("manifest", b"VAYLIXM4", _Body, RESTORE_REMEDY)


def load_manifest(path: Path, *, vfs: Vfs, keyring: Keyring, timeline: bytes) -> Manifest:
    """Read the manifest; without a file there are no snapshots. Changes nothing.

    Raises CorruptionError, KeyringError, ForeignFormatError, FileSystemError.
    """
    content = _read(path, vfs)
    if content is None:
        return Manifest(timeline)
    body = _FILE.decode(content, path)
    with header_errors(path):
        mac_key = keyring.key(body.mac_key_id)
    _FILE.authenticate(content, mac_key, path, "was altered, or its key is another one")
    check_timeline("manifest", path, body.timeline, timeline)
    snapshots = tuple(_entry(row) for row in body.rows)
    if not _is_ordered(snapshots):
        raise damage_at(path, BODY_OFFSET, "the snapshots in the manifest are out of order")
    return Manifest(timeline, snapshots)


def key_ids_in_manifest(path: Path, *, vfs: Vfs) -> frozenset[bytes]:
    """Return the storage keys that the manifest names, its own included; it is not authenticated.

    Raises CorruptionError, ForeignFormatError, FileSystemError. Changes nothing.
    """
    content = _read(path, vfs)
    if content is None:
        return frozenset()
    body = _FILE.decode(content, path)
    return frozenset({body.mac_key_id, *(row.key_id for row in body.rows)})


def timeline_of_manifest(path: Path, *, vfs: Vfs) -> bytes | None:
    """Return the history that the manifest names, None without one; it is not authenticated.

    Raises CorruptionError, ForeignFormatError, FileSystemError. Changes nothing.
    """
    content = _read(path, vfs)
    return None if content is None else _FILE.decode(content, path).timeline


def store_manifest(path: Path, manifest: Manifest, *, vfs: Vfs, keyring: Keyring) -> None:
    """Replace the manifest, durably and whole.

    Raises FileSystemError; then the old one or the new one is there, now and after a power cut.
    """
    content = encode_manifest(manifest, keyring)
    with file_errors("cannot write the manifest", path, remedy=REPAIR_REMEDY):
        replace_file_durably(vfs, path, content)


def encode_manifest(manifest: Manifest, keyring: Keyring) -> bytes:
    """Return the bytes of a manifest, authenticated by the active key."""
    if not _is_ordered(manifest.snapshots):
        raise ValueError("the indexes of snapshots must rise")
    rows = tuple(_row(entry) for entry in manifest.snapshots)
    body = _Body(manifest.timeline, keyring.active_key_id, rows)
    content = _FILE.encode(body, keyring.key(keyring.active_key_id))
    if len(content) > _FILE_BYTES_MAX:
        raise ValueError(f"a manifest has at most {_FILE_BYTES_MAX} bytes")
    return content


def _read(path: Path, vfs: Vfs) -> bytes | None:
    """Return the bytes of the manifest, None when there is none."""
    with file_errors("cannot read the manifest", path):
        if not vfs.exists(path):
            return None
        return read_file(vfs, path, _FILE_BYTES_MAX + 1)


def _is_ordered(snapshots: tuple[ManifestEntry, ...]) -> bool:
    return all(older.meta.index < newer.meta.index for older, newer in pairwise(snapshots))


def _row(entry: ManifestEntry) -> _Row:
    meta = entry.meta
    return _Row(
        meta.index,
        meta.term,
        meta.timestamp_ms,
        meta.created_at_ms,
        entry.size_bytes,
        entry.end_tag,
        entry.key_id,
        entry.installed,
    )


def _entry(row: _Row) -> ManifestEntry:
    meta = SnapshotMeta(row.index, row.term, row.timestamp_ms, row.created_at_ms)
    return ManifestEntry(meta, row.size_bytes, row.end_tag, row.key_id, row.installed)
