"""Chooses the file of checkpoints for a log.

The short name replaces the suffix of the log, so `audit.log.n1` and `audit.log.n2` have the same
one. Existing logs have their checkpoints under that name. So the first log keeps the short name,
and writes its own name into an owner file. Other logs get a long name.

The checkpoints cannot tell their owner: those of another log look like those of a replaced one.
A log that ends in `.log` creates no owner file, since no other such log has its short name.

A *checkpoint* is a signed statement that the audit log was on disk up to a certain record.
"""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Final

from vaylix_audit._files import RealFileSystem, write_whole

if TYPE_CHECKING:
    from vaylix_audit._files import FileSystem


_NAME_BYTES_MAX: Final = 1024
# This much of a log includes the hash of its first record.
_FIRST_HASH_BYTES: Final = 256


def checkpoints_path(
    path: str | os.PathLike[str], *, file_system: FileSystem | None = None
) -> Path:
    """Return the path of the checkpoints of a log: `audit.checkpoints` for `audit.log`.

    If another log in the directory already uses that name, the result is `audit.log-checkpoints`.
    Raises OSError.
    """
    path = Path(path)
    if path == _short_name(path):
        raise ValueError(f"{path.name} is the name of a file of checkpoints")
    file_system = RealFileSystem() if file_system is None else file_system
    if file_system.exists(_long_name(path)) or _has_other_owner(path, file_system):
        return _long_name(path)
    return _short_name(path)


def claim_checkpoints(path: Path, file_system: FileSystem) -> Path:
    """Return `checkpoints_path` of a verified and locked log, and keep other logs from using it."""
    chosen, owner = checkpoints_path(path, file_system=file_system), _owner_file(path)
    if chosen == _long_name(path) or (path.suffix == ".log" and not file_system.exists(owner)):
        return chosen
    name = os.fsencode(path.name)
    try:
        with closing(file_system.open_locked(owner)) as file:
            if _has_other_owner(path, file_system):
                return _long_name(path)
            if file.read_at(0, _NAME_BYTES_MAX) != name:
                file.truncate(0)
                write_whole(file, 0, name)
                file.sync()
                file_system.sync_directory(path.parent)
    except BlockingIOError:
        # Another log claims the short name at this moment.
        return _long_name(path)
    except OSError:
        # The directory may be full or read-only. Without the owner file, a second log is refused.
        return chosen
    return chosen


def _has_other_owner(path: Path, file_system: FileSystem) -> bool:
    """Return whether another log has the short name. A renamed or copied log is the same log."""
    name = _start_of(_owner_file(path), _NAME_BYTES_MAX, file_system)
    owner = path.parent / os.fsdecode(name)
    # A power cut can leave the owner file empty, or with zeros.
    if not name or b"\0" in name or owner == path or not file_system.exists(owner):
        return False
    start = _start_of(path, _FIRST_HASH_BYTES, file_system)
    return not start or start != _start_of(owner, _FIRST_HASH_BYTES, file_system)


def _start_of(path: Path, size_bytes: int, file_system: FileSystem) -> bytes:
    if not file_system.exists(path):
        return b""
    with closing(file_system.open_to_read(path)) as file:
        return file.read_at(0, size_bytes)


def _short_name(path: Path) -> Path:
    return path.with_suffix(".checkpoints")


def _long_name(path: Path) -> Path:
    # With a dot, it could be the short name of a third log.
    return path.with_name(path.name + "-checkpoints")


def _owner_file(path: Path) -> Path:
    return path.with_suffix(".checkpoints.owner")
