"""Rotation: the log is renamed, and the chain continues in a new file.

The steps, each durable before the next:

1. the whole log is on the disk, with a checkpoint of its last record;
2. the log is renamed, see `finished_path`;
3. the file of checkpoints is replaced by one whose first checkpoint names that record, at byte 0;
4. the new log is created, empty.

A start that finds the log missing infers from the newest checkpoint how far a rotation got: it
undoes step 2, or continues with step 3.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from os import PathLike


def finished_path(path: Path, sequence: int) -> Path:
    """Return the rotated name of a log that ends with that record: `audit-000000000123.log`."""
    return path.with_name(f"{path.stem}-{sequence:012}{path.suffix}")


def finished_logs(path: str | PathLike[str]) -> list[Path]:
    """Return the rotated files of the log at `path`, oldest first."""
    path = Path(path)
    numbered = ((last_sequence(path, other), other) for other in path.parent.iterdir())
    return [other for sequence, other in sorted(numbered) if sequence]


def last_sequence(path: Path, finished: Path) -> int:
    """Return the number of the last record of a finished file, 0 for any other file."""
    name = re.escape(path.stem) + r"-(\d{12,})" + re.escape(path.suffix)
    match = re.fullmatch(name, finished.name)
    return 0 if match is None else int(match[1])
