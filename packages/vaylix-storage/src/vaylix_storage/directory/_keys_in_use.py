"""The storage keys that are named in a data directory or an archive.

A retired key may be dropped only when no file names it. Every file that could hold data is checked,
also when the log or the manifest does not reach it. A file that cannot be read is an error, since
it is unknown which key it needs. Only headers are read.

The *storage keys* are the keys that encrypt the log and the snapshots. The *archive* is a separate
directory that keeps old log files and snapshots for restores.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage._names import MANIFEST_NAME, SNAPSHOTS_NAME, WAL_NAME
from vaylix_storage.directory._archive import (
    files_in,
    list_periods,
    read_segment_header,
    read_snapshot_header,
)
from vaylix_storage.log._catalog import parse_segment_name
from vaylix_storage.snapshot._manifest import key_ids_in_manifest, parse_snapshot_name

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage._vfs import Vfs


def key_uses(
    directory: Path, *, vfs: Vfs, archive: Path | None = None
) -> dict[bytes, tuple[Path, ...]]:
    """Return the ids of the storage keys that are needed, and the files that name each.

    `directory` is the data directory, which must not be in use. Nothing is changed.
    Raises CorruptionError, ForeignFormatError, FileSystemError.
    """
    uses: dict[bytes, list[Path]] = {}
    manifest = directory / MANIFEST_NAME
    for key_id in key_ids_in_manifest(manifest, vfs=vfs):
        uses.setdefault(key_id, []).append(manifest)
    for path in files_in(directory / WAL_NAME, vfs):
        if parse_segment_name(path.name) is not None:
            uses.setdefault(read_segment_header(path, vfs).key_id, []).append(path)
    for path in files_in(directory / SNAPSHOTS_NAME, vfs):
        if parse_snapshot_name(path.name) is not None:
            uses.setdefault(read_snapshot_header(path, vfs).key_id, []).append(path)
    for period in () if archive is None else list_periods(archive, vfs):
        for segment in period.segments:
            uses.setdefault(segment.header.key_id, []).append(segment.path)
        for snapshot in period.snapshots:
            uses.setdefault(snapshot.header.key_id, []).append(snapshot.path)
    return {key_id: tuple(dict.fromkeys(paths)) for key_id, paths in uses.items()}
