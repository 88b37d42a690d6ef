"""How a directory is migrated that cannot be renamed: a mount point, or one in a read-only parent.

The old and the new directory lie in it instead of beside it:

    <path>/.format3     gets all old files. From then on it is only read.
    <path>/.migrating   is built from it. When it is whole, all of it moves to
    <path>              with the identity last, without which no node starts.

A volume or a link at `wal/` stays where it is, and its files are moved one by one. A rename would
take it away from the new log, so a directory that has one is also migrated like this.

An interruption at any moment leaves a state from which the next call resumes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_storage._names import IDENTITY_NAME, WAL_NAME
from vaylix_storage._vfs import is_writable, list_special
from vaylix_storage.directory._staging import (
    MIGRATING_SUFFIX,
    ORIGINAL_SUFFIX,
    begin_building,
    finish_building,
    is_unfinished,
    move_file,
)
from vaylix_storage.directory._vacancy import (
    LOST_AND_FOUND,
    content_names,
    has_outside_wal,
    is_separate_wal,
)
from vaylix_storage.errors import FileSystemError
from vaylix_storage.format3._copied_files import CONVERTED

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage._vfs import Vfs


_STAYING: Final = frozenset({"LOCK", MIGRATING_SUFFIX, ORIGINAL_SUFFIX, LOST_AND_FOUND})


def is_migrated_within(path: Path, vfs: Vfs) -> bool:
    """Return whether the migration of a resolved path works within it. Raises OSError."""
    if not vfs.is_directory(path):
        return False
    is_fixed = vfs.is_mount_point(path) or not is_writable(vfs, path.parent)
    return is_fixed or has_outside_wal(path, vfs) or _is_begun(path, vfs)


def _is_begun(path: Path, vfs: Vfs) -> bool:
    """Let root resume what a user has begun who cannot write to the parent."""
    return (
        is_unfinished(path / ORIGINAL_SUFFIX, vfs)
        or vfs.exists(path / MIGRATING_SUFFIX)
        or content_names(path, vfs) - {LOST_AND_FOUND} == {ORIGINAL_SUFFIX}
    )


def move_down(path: Path, original: Path, vfs: Vfs) -> None:
    """Move all that lies in a directory into one below it. Raises OSError.

    Symbolic links stay, since a move would break relative ones. So a link to data that the
    migration reads raises FileSystemError.
    """
    for name in CONVERTED.intersection(list_special(vfs, path)) - {WAL_NAME}:
        raise FileSystemError(
            "this is a symbolic link, which a migration within the directory cannot move",
            path=path / name,
            remedy="replace the link by a copy of its file, and start the migration again",
        )
    begin_building(original, vfs)
    staying = _STAYING
    if is_separate_wal(path, vfs):
        _move_log(path, original, vfs)
        staying |= {WAL_NAME}
    _move(path, original, staying, vfs)
    finish_building(original, vfs)


def move_up(new: Path, path: Path, vfs: Vfs) -> None:
    """Move all that lies in `new` to the directory that holds it, but its lock. Raises OSError."""
    if is_separate_wal(path, vfs) and vfs.exists(new / WAL_NAME):
        _move_log(new, path, vfs)
        vfs.remove_directory(new / WAL_NAME)
    _move(new, path, frozenset({"LOCK", IDENTITY_NAME}), vfs)
    if vfs.exists(new / IDENTITY_NAME):
        vfs.rename(new / IDENTITY_NAME, path / IDENTITY_NAME)
        vfs.sync_directory(path)
        vfs.sync_directory(new)


def remove_emptied(new: Path, path: Path, vfs: Vfs) -> None:
    """Remove `new` after `move_up`. Raises OSError.

    Release its lock first: NFS keeps a removed file in its directory while it is open.
    """
    if vfs.exists(new / "LOCK"):
        vfs.unlink(new / "LOCK")
    vfs.remove_directory(new)
    vfs.sync_directory(path)


def _move_log(source: Path, target: Path, vfs: Vfs) -> None:
    for name in vfs.list_directory(source / WAL_NAME):
        move_file(source / WAL_NAME / name, target / WAL_NAME, vfs)


def _move(source: Path, target: Path, staying: frozenset[str], vfs: Vfs) -> None:
    names = [*vfs.list_directory(source), *vfs.list_subdirectories(source)]
    for name in names:
        if name not in staying:
            vfs.rename(source / name, target / name)
    vfs.sync_directory(target)
    vfs.sync_directory(source)
