"""Explains an audit log that another program, such as logrotate, has rotated.

The server does not go on by itself: the removal of records by an intruder looks the same.
"""

from __future__ import annotations

import glob
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_audit import checkpoints_path
from vaylix_audit.errors import CheckpointError, LostRecordsError

if TYPE_CHECKING:
    from pathlib import Path


_NAMES_SHOWN: Final = 3


def rotation_remedy(error: Exception, log: Path, file: Path | None = None) -> str | None:
    """Return cause and remedy if a rotation explains the error; None if it does not.

    `file` is the file of the log to examine, by default the current one.
    """
    file = file or log
    if isinstance(error, CheckpointError) or not _is_cleared(file):
        return None
    copies: list[str] = []
    with suppress(OSError):
        # Numbered or dated, and perhaps compressed.
        found = file.parent.glob(f"{glob.escape(file.name)}[.-][0-9]*")
        copies = sorted(copy.name for copy in found)[:_NAMES_SHOWN]
    if not copies and not isinstance(error, LostRecordsError):
        return None
    seen = f" (found {', '.join(copies)})" if copies else ""
    return (
        f"another program, such as logrotate, has moved or emptied {file.name}{seen}; put the "
        f"newest copy that has records back as {file.name}, as docs/reference/audit.md describes; "
        f"without a complete copy, {new_log_remedy(log)}"
    )


def new_log_remedy(log: Path) -> str:
    """Return the step that begins a new log, which would not continue the rotated files."""
    names = f"{log.name}, {checkpoints_path(log).name} and {log.stem}-*{log.suffix}"
    return f"move {names} away to begin a new log"


def _is_cleared(file: Path) -> bool:
    try:
        if file.stat().st_size == 0:
            return True
        with file.open("rb") as opened:
            # A write that races with the truncation leaves a hole before it.
            return opened.read(1) == b"\0"
    except OSError as error:
        return isinstance(error, FileNotFoundError)
