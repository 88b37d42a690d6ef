"""How a directory is migrated that is a mount point, as volumes of containers are.

It cannot be renamed, so the old and the new directory lie in it instead of beside it:

    <path>/.format3     gets all old files. From then on it is only read.
    <path>/.migrating   is built from it. When it is whole, all of it moves to
    <path>              with the identity last, without which no node starts.

An interruption at any moment leaves a state from which the next call resumes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_storage._names import IDENTITY_NAME
from vaylix_storage.directory._staging import (
    MIGRATING_SUFFIX,
    ORIGINAL_SUFFIX,
    begin_building,
    finish_building,
)

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage._vfs import Vfs


# The last is of the file system.
_STAYING: Final = frozenset({"LOCK", MIGRATING_SUFFIX, ORIGINAL_SUFFIX, "lost+found"})


def move_down(path: Path, original: Path, vfs: Vfs) -> None:
    """Move all that lies in a directory into one below it. Raises OSError."""
    begin_building(original, vfs)
    _move(path, original, _STAYING, vfs)
    finish_building(original, vfs)


def move_up(new: Path, path: Path, vfs: Vfs) -> None:
    """Move all that lies in `new` to the directory that holds it, but its lock. Raises OSError."""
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


def _move(source: Path, target: Path, staying: frozenset[str], vfs: Vfs) -> None:
    names = [*vfs.list_directory(source), *vfs.list_subdirectories(source)]
    for name in names:
        if name not in staying:
            vfs.rename(source / name, target / name)
    vfs.sync_directory(target)
    vfs.sync_directory(source)
