"""Directories that are built under another name and then renamed.

A directory holds a file `UNFINISHED` from before its first file to after its last: a directory with
it is incomplete and can be built again. A migration builds `<path>.migrating`, renames the old
`<path>` to `<path>.format3`, and the new one to `<path>`. A restore builds `<path>.restoring`.
Where no rename is possible, a restore or a copy is built in place under the same mark (`_vacancy`).
"""

from __future__ import annotations

import errno
import sys
from contextlib import closing
from typing import TYPE_CHECKING, Final

from vaylix_storage._names import IDENTITY_NAME, WAL_NAME
from vaylix_storage._vfs import Vfs, adopt_owner, create_file_durably, is_writable, list_special
from vaylix_storage.directory._vacancy import (
    LOST_AND_FOUND,
    UNFINISHED_NAME,
    content_names,
    is_built_name,
    is_separate_wal,
    names_in,
)
from vaylix_storage.errors import FileSystemError, MigrationRequiredError
from vaylix_storage.log._catalog import STAGING_NAME, parse_segment_name

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


MIGRATING_SUFFIX: Final = ".migrating"
ORIGINAL_SUFFIX: Final = ".format3"
RESTORING_SUFFIX: Final = ".restoring"
_COPY_BYTES: Final = 1024 * 1024


def migrate_command(path: Path) -> str:
    """Return the command that migrates a directory or resumes its migration."""
    return f"vaylix storage migrate --data-dir {path}"


def sibling(path: Path, suffix: str, vfs: Vfs) -> Path:
    """Return the path beside a directory; beside what it links to, if it is a link."""
    resolved = vfs.resolve(path)
    if not resolved.name:
        raise FileSystemError("there is nothing beside the root directory", path=path)
    return resolved.with_name(resolved.name + suffix)


def refuse_unfinished(path: Path, vfs: Vfs) -> None:
    """Raise unless a node may start here: no half-built directory, no half-made swap.

    Raises FileSystemError, MigrationRequiredError, and OSError.
    """
    if is_unfinished(path, vfs):
        raise FileSystemError(
            "this directory was never finished: what built it was interrupted",
            path=path / UNFINISHED_NAME,
            remedy="start the migration or the restore again; it begins anew",
        )
    if vfs.exists(path) and content_names(path, vfs):
        # A migration of a mount point works within it, and puts the identity there last.
        is_begun = vfs.exists(path / MIGRATING_SUFFIX) or vfs.exists(path / ORIGINAL_SUFFIX)
        if is_begun and not vfs.exists(path / IDENTITY_NAME):
            raise MigrationRequiredError(
                "a migration of this directory was interrupted",
                path=path,
                remedy=f"`{migrate_command(path)}` resumes it",
            )
        return
    if not vfs.resolve(path).name:
        return
    for suffix in (MIGRATING_SUFFIX, ORIGINAL_SUFFIX):
        beside = sibling(path, suffix, vfs)
        if vfs.exists(beside):
            raise MigrationRequiredError(
                f"there are no data here, but {beside.name} beside it: a migration was interrupted",
                path=path,
                remedy=f"`{migrate_command(path)}` resumes it; to start with no data, move "
                f"{beside} away",
            )
    beside = sibling(path, RESTORING_SUFFIX, vfs)
    if vfs.exists(beside):
        raise FileSystemError(
            f"there are no data here, but {beside.name} beside it: a restore was interrupted",
            path=path,
            remedy="start the restore again, or give a `.replaced` beside it its name back; to "
            f"start with no data, move {beside} away",
        )


def is_unfinished(path: Path, vfs: Vfs) -> bool:
    """Return whether a directory is being built, or was when that was interrupted."""
    return vfs.exists(path / UNFINISHED_NAME)


def is_bare(path: Path, vfs: Vfs) -> bool:
    """Return whether a directory is as when it was just made, or about to be removed."""
    names = vfs.list_directory(path)
    return not vfs.list_subdirectories(path) and set(names) <= {f"{UNFINISHED_NAME}.tmp"}


def is_leftover(path: Path, vfs: Vfs, *, report_name: str | None = None) -> bool:
    """Return whether a directory is what an earlier attempt to build one has left.

    A complete one counts if it has the file `report_name`.
    """
    if not vfs.is_directory(path):
        return False
    has_report = report_name is not None and vfs.exists(path / report_name)
    return has_report or is_unfinished(path, vfs) or is_bare(path, vfs)


def begin_building(path: Path, vfs: Vfs) -> None:
    """Make a directory and mark it as unfinished, both durably. Raises OSError."""
    vfs.make_directory(path)
    if is_unfinished(path, vfs):
        vfs.sync_directory(path)
    else:
        create_file_durably(vfs, path / UNFINISHED_NAME, b"this directory is being built\n")


def finish_building(path: Path, vfs: Vfs) -> None:
    """Mark a directory as complete; all in it must be on the disk already. Raises OSError."""
    vfs.sync_directory(path)
    vfs.unlink(path / UNFINISHED_NAME)
    vfs.sync_directory(path)


def hand_over(path: Path, like: Path, vfs: Vfs) -> None:
    """Give a built directory and all in it the owner of another one, where that is possible."""
    adopt_owner(vfs, path, like)
    for name in vfs.list_directory(path):
        adopt_owner(vfs, path / name, like)
    for name in vfs.list_subdirectories(path):
        if name != LOST_AND_FOUND:
            hand_over(path / name, like, vfs)


def remove_built(path: Path, vfs: Vfs) -> None:
    """Remove a directory that was built under a staging name, finished or not.

    It is unfinished from the first step on, so that an interrupted removal leaves nothing that
    looks complete. Raises OSError.
    """
    begin_building(path, vfs)
    _remove_contents(path, vfs, kept=(UNFINISHED_NAME,))
    vfs.sync_directory(path)
    vfs.unlink(path / UNFINISHED_NAME)
    vfs.remove_directory(path)
    vfs.sync_directory(path.parent)


def clear_built(path: Path, vfs: Vfs) -> None:
    """Remove what was built in place, and keep the directory with all else. Raises OSError.

    As with `remove_built`, an interruption leaves the directory unfinished.
    """
    begin_building(path, vfs)
    if not vfs.is_mount_point(path) and is_writable(vfs, path.parent):
        # A copy that was killed may have renamed the directory without syncing its name.
        vfs.sync_directory(path.parent)
    _clear_wal(path, vfs)
    foreign = [name for name in names_in(path, vfs) if not is_built_name(name)]
    _remove_contents(path, vfs, kept=(UNFINISHED_NAME, WAL_NAME, *foreign))
    finish_building(path, vfs)


def _clear_wal(path: Path, vfs: Vfs) -> None:
    wal = path / WAL_NAME
    if not vfs.is_directory(wal):
        return
    for name in vfs.list_directory(wal):
        if name == STAGING_NAME or parse_segment_name(name) is not None:
            vfs.unlink(wal / name)
    vfs.sync_directory(wal)
    if not (is_separate_wal(path, vfs) or names_in(wal, vfs) or list_special(vfs, wal)):
        vfs.remove_directory(wal)


def _remove_contents(path: Path, vfs: Vfs, kept: tuple[str, ...] = ()) -> None:
    for name in vfs.list_subdirectories(path):
        if name not in kept:
            _remove_contents(path / name, vfs)
            vfs.remove_directory(path / name)
    for name in vfs.list_directory(path):
        if name not in kept:
            vfs.unlink(path / name)


def walk_files(path: Path, vfs: Vfs) -> Iterator[Path]:
    """Return all regular files under a directory; symbolic links are not followed."""
    for name in vfs.list_directory(path):
        yield path / name
    for name in vfs.list_subdirectories(path):
        yield from walk_files(path / name, vfs)


def copy_file(source: Path, target: Path, vfs: Vfs, bytes_max: int = sys.maxsize) -> int:
    """Copy a file into a directory that exists, synced but for its name; return the copy's size.

    It must not grow meanwhile. Raises OSError.
    """
    with closing(vfs.open(source)) as reader, closing(vfs.create(target)) as writer:
        offset = 0
        while data := reader.read_at(offset, min(_COPY_BYTES, bytes_max - offset)):
            writer.write_at(offset, data)
            offset += len(data)
        writer.sync()
    return offset


def move_file(path: Path, directory: Path, vfs: Vfs) -> None:
    """Move a file durably into a directory, also to another volume; repeatable. Raises OSError.

    A rename is tried first, since it needs neither free space nor readable sectors.
    """
    target = directory / path.name
    vfs.make_directory(directory)
    try:
        vfs.rename(path, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        if vfs.exists(target):
            vfs.unlink(target)
        copy_file(path, target, vfs)
    vfs.sync_directory(directory)
    if vfs.exists(path):
        vfs.unlink(path)
    vfs.sync_directory(path.parent)
