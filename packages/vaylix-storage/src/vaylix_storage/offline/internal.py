"""Names that only the tools and the backup of vaylix-server need. They are not public."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage._names import BACKEND_MARKER_NAME, IDENTITY_NAME, SERVER_LOCK_NAME, WAL_NAME
from vaylix_storage.directory._archive import files_in, list_periods, read_segment_header
from vaylix_storage.directory._builder import NewHistory, Section
from vaylix_storage.directory._directory import read_identity
from vaylix_storage.directory._staging import (
    begin_building,
    hand_over,
    is_unfinished,
    refuse_unfinished,
)
from vaylix_storage.directory._vacancy import LOST_AND_FOUND, content_names, has_outside_wal
from vaylix_storage.log._catalog import parse_segment_name
from vaylix_storage.offline.pitr._restore import restore_history
from vaylix_storage.offline.pitr._restored_target import REPORT_NAME, RestoreTarget
from vaylix_storage.snapshot._snapshot import SnapshotReader, SnapshotWriter
from vaylix_storage.snapshot._transfer import SnapshotReceiver, SnapshotSender

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage._vfs import Vfs


__all__ = [
    "BACKEND_MARKER_NAME",
    "IDENTITY_NAME",
    "LOST_AND_FOUND",
    "REPORT_NAME",
    "SERVER_LOCK_NAME",
    "WAL_NAME",
    "NewHistory",
    "RestoreTarget",
    "Section",
    "SnapshotReader",
    "SnapshotReceiver",
    "SnapshotSender",
    "SnapshotWriter",
    "begin_building",
    "content_names",
    "hand_over",
    "has_outside_wal",
    "is_behind_archive",
    "is_unfinished",
    "read_identity",
    "refuse_unfinished",
    "restore_history",
]


def is_behind_archive(directory: Path, archive: Path, *, vfs: Vfs) -> bool:
    """Return whether the archive has the newest segment of a directory, or a later one.

    It needs no key. A server never archives its newest segment, so only a copy is behind. What was
    set aside may have higher numbers than the server's log, so there only the segment itself
    counts. Raises `StorageError`.
    """
    segments = [
        (name[0], file)
        for file in files_in(directory / WAL_NAME, vfs)
        if (name := parse_segment_name(file.name)) is not None
    ]
    if not segments:
        return False
    newest = read_segment_header(max(segments)[1], vfs)
    return any(
        archived.header == newest
        or (period.until_ms is None and archived.header.number >= newest.number)
        for period in list_periods(archive, vfs)
        if period.timeline == newest.timeline
        for archived in period.segments
    )
