"""Retention of the archive: removes what no recovery to a recent moment needs.

The *base* is the newest archived snapshot that is older than the window and can be read to its end.
It stays, with all that follows it. Without a base nothing is removed. Only files whose name and
header show that they belong to this timeline are removed.
"""

from __future__ import annotations

from collections import deque
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from vaylix_storage._names import SNAPSHOTS_NAME, WAL_NAME
from vaylix_storage.directory._archive import (
    files_in,
    read_segment_header,
    read_snapshot_header,
    sealed_segments,
)
from vaylix_storage.errors import CorruptionError, StorageError, file_errors
from vaylix_storage.snapshot._manifest import parse_snapshot_name
from vaylix_storage.snapshot._snapshot import SnapshotReader

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.format._snapshot_format import SnapshotMeta
    from vaylix_storage.keys._keyring import Keyring


def prune_archive(
    archive: Path, *, vfs: Vfs, keyring: Keyring, timeline: bytes, window_ms: range, index_max: int
) -> None:
    """Keep all that is needed for a window that ends now, and all after the entry `index_max`.

    Raises FileSystemError.
    """
    directory = archive / timeline.hex()
    snapshots = dict(_snapshots(directory, vfs, timeline))
    newest_first = sorted(snapshots, key=lambda path: -snapshots[path].index)
    for position, base in enumerate(newest_first):
        meta = snapshots[base]
        if meta.created_at_ms > window_ms.start or meta.index > index_max:
            continue
        earlier = newest_first[:position:-1]
        if any(snapshots[path].created_at_ms in window_ms[1:] for path in earlier):
            # It only looks old: the clock was behind when it was taken.
            continue
        # Snapshots go first, so that an interruption leaves none without its log.
        obsolete = [
            *earlier,
            *_segments_until(meta.index, directory, vfs, timeline),
        ]
        if not obsolete or _is_intact(base, vfs, keyring, timeline):
            _remove(obsolete, vfs)
            return


def _snapshots(directory: Path, vfs: Vfs, timeline: bytes) -> Iterator[tuple[Path, SnapshotMeta]]:
    for path in files_in(directory / SNAPSHOTS_NAME, vfs):
        if parse_snapshot_name(path.name) is not None:
            with suppress(CorruptionError):
                header = read_snapshot_header(path, vfs)
                if header.timeline == timeline:
                    yield path, header.meta


def _segments_until(index: int, directory: Path, vfs: Vfs, timeline: bytes) -> Iterator[Path]:
    for _, last_index, path in sealed_segments(directory / WAL_NAME, vfs):
        if last_index <= index:
            with suppress(CorruptionError):
                if read_segment_header(path, vfs).timeline == timeline:
                    yield path


def _is_intact(path: Path, vfs: Vfs, keyring: Keyring, timeline: bytes) -> bool:
    try:
        with closing(
            SnapshotReader.open(path, vfs=vfs, keyring=keyring, timeline=timeline, end_tag=None)
        ) as reader:
            deque(reader.chunks(), maxlen=0)
    except StorageError:
        return False
    return True


def _remove(paths: list[Path], vfs: Vfs) -> None:
    for path in paths:
        with file_errors("cannot be removed", path):
            vfs.unlink(path)
