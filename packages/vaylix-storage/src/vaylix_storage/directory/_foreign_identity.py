"""Find a `node.json` that was copied from another directory.

Segments, the manifest and `node.json` name the timeline they belong to. If one file differs from
all others, that file was copied from another directory. If all of them agree and differ from
`node.json`, `node.json` was.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from vaylix_storage._names import IDENTITY_NAME, MANIFEST_NAME, WAL_NAME
from vaylix_storage._vfs import read_file
from vaylix_storage.errors import FOREIGN_FILE_CAUSE, ForeignFormatError, StorageError
from vaylix_storage.format._segment_format import HEADER_BYTES, parse_header
from vaylix_storage.format._segment_parts import FormatError
from vaylix_storage.log._catalog import parse_segment_name
from vaylix_storage.snapshot._manifest import timeline_of_manifest

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.directory._directory import NodeIdentity


def refuse_foreign_identity(path: Path, identity: NodeIdentity, vfs: Vfs) -> None:
    """Raise ForeignFormatError if all files of a directory belong to one other history.

    Files that cannot be read are skipped: a later step reports them. None is authenticated.
    """
    found = _timelines(path, vfs)
    if len(found) != 1 or bytes.fromhex(identity.timeline) in found:
        return
    raise ForeignFormatError(
        f"it belongs to another timeline ({identity.timeline}) than all files of this directory "
        f"({found.pop().hex()})",
        path=path / IDENTITY_NAME,
        remedy=f"{FOREIGN_FILE_CAUSE}; bring back the one of this directory from a copy, and leave "
        "the other files as they are",
    )


def _timelines(path: Path, vfs: Vfs) -> set[bytes]:
    found: set[bytes | None] = set()
    with suppress(StorageError):
        found.add(timeline_of_manifest(path / MANIFEST_NAME, vfs=vfs))
    wal = path / WAL_NAME
    with suppress(OSError):
        for name in vfs.list_directory(wal) if vfs.is_directory(wal) else ():
            if parse_segment_name(name) is not None:
                found.add(timeline_of_segment(wal / name, vfs))
    return {timeline for timeline in found if timeline is not None}


def timeline_of_segment(path: Path, vfs: Vfs) -> bytes | None:
    """Return the timeline in the header of a segment, or None if that cannot be read."""
    try:
        return parse_header(read_file(vfs, path, HEADER_BYTES))[0].timeline
    except (FormatError, OSError):
        return None
