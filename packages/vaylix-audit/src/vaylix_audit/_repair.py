"""Repairs of both files after a crash. Each step can be interrupted and repeated.

Bytes that may be only in the page cache are written again. After a failed sync the kernel can mark
pages clean that never reached the disk, and a later sync succeeds without writing them. The bytes
are the same, so a crash in between changes nothing.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from vaylix_audit._files import read_chunks, replace_file, write_chunks, write_whole

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_audit._checkpoints import CheckpointScan
    from vaylix_audit._files import File, FileSystem
    from vaylix_audit._inspection import LogCheck


def repair_log(file: File, check: LogCheck, *, path: Path, file_system: FileSystem) -> Path | None:
    """Cut off a torn end, or add the newline that is missing, and sync all records.

    The torn end is first copied to a file beside the log, whose path is returned.
    """
    end = check.head.size_bytes
    kept = None
    if check.torn is not None:
        kept = _save_end(file, end, path=path, file_system=file_system)
        file.truncate(end)
    elif check.lacks_newline:
        write_whole(file, end - 1, b"\n")
        file.truncate(end)
    # One byte more: an earlier start may have added a newline there and failed to sync it.
    start = 0 if check.checkpoint is None else max(0, check.checkpoint.head.size_bytes - 1)
    _write_again(file, start, end)
    file.sync()
    return kept


def repair_checkpoints(file: File, scan: CheckpointScan) -> None:
    """Cut off a torn end, or add the newline that is missing, and sync the newest checkpoint."""
    if scan.is_torn:
        file.truncate(scan.end)
    elif scan.lacks_newline:
        write_whole(file, scan.end - 1, b"\n")
        file.truncate(scan.end)
    _write_again(file, scan.newest_offset, scan.end)
    file.sync()


def _write_again(file: File, start: int, end: int) -> None:
    write_chunks(file, start, read_chunks(file, start, end))


def _save_end(file: File, start: int, *, path: Path, file_system: FileSystem) -> Path:
    """Copy the end of a log to a file that is named after its content.

    So a repetition leaves one copy, and no copy is replaced by a different one.
    """
    digest = hashlib.sha256()
    for chunk in read_chunks(file, start):
        digest.update(chunk)
    kept = path.with_name(f"{path.name}.torn-{start}-{digest.hexdigest()[:16]}")
    replace_file(kept, read_chunks(file, start), file_system)
    return kept
