"""The one rule for an empty directory, and for where a copy or a restore builds its result.

A directory is *empty* if it holds only what an operator, a file system or a repair leaves in a
directory without data: placeholders, `lost+found`, locks, links, the files that a repair has set
aside, and a `wal/` without a log. `RealVfs` does not list the folders `.snapshot` and `.zfs`, so
nothing counts or enters them. A server starts in an empty directory, and each tool accepts one as
its target. A server also accepts a few files that were prepared for it (`_directory`).
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from vaylix_storage._names import (
    BACKEND_MARKER_NAME,
    IDENTITY_NAME,
    INTERIM_NAME,
    KEY_NAME,
    KEYRING_NAME,
    LOG_BEGUN_NAME,
    MANIFEST_NAME,
    SERVER_LOCK_NAME,
    SNAPSHOTS_NAME,
    STAGING_SUFFIX,
    WAL_NAME,
)
from vaylix_storage._vfs import Vfs, is_writable, list_special
from vaylix_storage.errors import FileSystemError

if TYPE_CHECKING:
    from collections.abc import Collection
    from pathlib import Path


UNFINISHED_NAME: Final = "UNFINISHED"
LOST_AND_FOUND: Final = "lost+found"
# Followed by the time of the repair.
REPAIR_PREFIX: Final = ".repair-"
_REPAIR_NAME: Final = re.compile(re.escape(REPAIR_PREFIX) + "[0-9]+")
# Keep an empty directory in version control.
_PLACEHOLDERS: Final = frozenset({".gitignore", ".gitkeep", ".keep"})
# All that a copy or a restore writes. Other files of its target belong to the user.
_BUILT_NAMES: Final = frozenset(
    {IDENTITY_NAME, KEYRING_NAME, KEY_NAME, LOG_BEGUN_NAME, MANIFEST_NAME, SNAPSHOTS_NAME, WAL_NAME}
    | {BACKEND_MARKER_NAME, INTERIM_NAME, UNFINISHED_NAME, "LOCK", "migration.json", "restore.json"}
)
_SHOWN_NAMES: Final = 3


def names_in(path: Path, vfs: Vfs) -> set[str]:
    """Return the names of the regular files and the subdirectories of a directory."""
    return {*vfs.list_directory(path), *vfs.list_subdirectories(path)}


def is_repair_name(name: str) -> bool:
    """Return whether a repair within a data directory uses this name for what it sets aside."""
    return _REPAIR_NAME.fullmatch(name) is not None


def is_built_name(name: str) -> bool:
    """Return whether a copy or a restore writes a file or a directory of this name."""
    return name.removesuffix(STAGING_SUFFIX) in _BUILT_NAMES


def content_names(path: Path, vfs: Vfs) -> set[str]:
    """Return the names in a directory, except locks, placeholders, repairs and an unused `wal/`."""
    names = names_in(path, vfs) - {"LOCK", SERVER_LOCK_NAME, *_PLACEHOLDERS}
    if IDENTITY_NAME not in names and _has_unused_wal(path, vfs):
        names.discard(WAL_NAME)
    return {name for name in names if not is_repair_name(name)}


def _has_unused_wal(path: Path, vfs: Vfs) -> bool:
    wal = path / WAL_NAME
    return vfs.is_directory(wal) and names_in(wal, vfs) <= {LOST_AND_FOUND, *_PLACEHOLDERS}


def _occupying_names(path: Path, vfs: Vfs) -> set[str]:
    """Return the names that keep a directory from being empty."""
    names = content_names(path, vfs) - {LOST_AND_FOUND, UNFINISHED_NAME + STAGING_SUFFIX}
    # No listing shows a `wal` that is a symbolic link.
    if vfs.exists(path / WAL_NAME) and not _has_unused_wal(path, vfs):
        names.add(WAL_NAME)
    return names


def is_empty(path: Path, vfs: Vfs) -> bool:
    """Return whether a directory is empty by the rule of this module."""
    return not _occupying_names(path, vfs)


def describe_contents(path: Path, vfs: Vfs) -> str:
    """Return the end of a message that names what keeps a target from being empty, if anything."""
    names = _occupying_names(path, vfs) if vfs.is_directory(path) else set()
    return f": it holds {list_names(names)}" if names else ""


def list_names(names: Collection[str]) -> str:
    """Return the first few names for a message, and the number of the others."""
    shown, more = ", ".join(sorted(names)[:_SHOWN_NAMES]), len(names) - _SHOWN_NAMES
    return f"{shown} and {more} more" if more > 0 else shown


def is_vacant(path: Path, vfs: Vfs) -> bool:
    """Return whether a path is a directory that is empty, apart from an unfinished build."""
    if not vfs.is_directory(path):
        return False
    names = _occupying_names(path, vfs)
    return all(map(is_built_name, names)) if UNFINISHED_NAME in names else not names


def is_filled_in_place(path: Path, vfs: Vfs) -> bool:
    """Return whether a target is vacant, and no directory can be renamed to it.

    A rename needs a writable parent, and replaces neither a mount point nor a directory with any
    entry. `path` must be resolved.
    """
    if not is_vacant(path, vfs):
        return False
    has_entries = bool(names_in(path, vfs) or list_special(vfs, path)) or vfs.exists(
        path / WAL_NAME
    )
    return has_entries or vfs.is_mount_point(path) or not is_writable(vfs, path.parent)


def refuse_dangling_wal(path: Path, vfs: Vfs) -> None:
    """Raise FileSystemError if `wal` of a directory is a symbolic link that leads nowhere."""
    wal = path / WAL_NAME
    if WAL_NAME in list_special(vfs, path) and not vfs.exists(wal):
        raise FileSystemError(
            f"this is a symbolic link to {vfs.resolve(wal)}, which does not exist",
            path=wal,
            remedy="mount or create that directory, or remove the link",
        )


def is_separate_wal(path: Path, vfs: Vfs) -> bool:
    """Return whether `wal/` of a directory is a volume or a link, which must stay where it is."""
    wal = path / WAL_NAME
    return vfs.is_directory(wal) and (
        vfs.is_mount_point(wal) or WAL_NAME not in vfs.list_subdirectories(path)
    )


def has_outside_wal(path: Path, vfs: Vfs) -> bool:
    """Return whether `wal/` of a resolved path is a volume, or a link that leads out of it."""
    wal = vfs.resolve(path / WAL_NAME)
    return is_separate_wal(path, vfs) and (vfs.is_mount_point(wal) or not wal.is_relative_to(path))
