"""The dumps of a backup directory, by what their sidecars say of them."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage._vfs import read_file
from vaylix_storage.errors import BackupVerificationError
from vaylix_storage.logical_backup._sidecar import SIDECAR_SUFFIX, Sidecar

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage._vfs import Vfs


_SIDECAR_BYTES_MAX: Final = 64 * 1024
# It was removed meanwhile, or belongs to another user, as `lost+found` does.
_INACCESSIBLE: Final = (FileNotFoundError, PermissionError)


class StoredBackup(msgspec.Struct, frozen=True, kw_only=True):
    """A dump on the disk.

    `sidecar` is the content of the file `NAME.manifest.json` beside it, or None if that is missing
    or unreadable. `fits` compares only the dump's length with the sidecar. The server's command
    BACKUP VERIFY FROM checks the content.
    """

    name: str
    size_bytes: int
    sidecar: Sidecar | None

    @property
    def fits(self) -> bool:
        """Whether there is a sidecar, and the dump has the length that it names."""
        return self.sidecar is not None and self.sidecar.byte_len == self.size_bytes


def list_backups(base: Path, vfs: Vfs) -> list[StoredBackup]:
    """Return the readable dumps below a directory, which need not exist. Raises OSError.

    Every regular file counts as a dump, unless its name ends in `.manifest.json` or `.tmp`.
    """
    if not vfs.exists(base):
        return []
    found: list[StoredBackup] = []
    for path in sorted(readable_files(base, vfs)):
        if path.name.endswith((SIDECAR_SUFFIX, ".tmp")):
            continue
        try:
            with closing(vfs.open(path)) as file:
                size_bytes = file.size()
        except _INACCESSIBLE:
            continue
        name = str(path.relative_to(base))
        found.append(
            StoredBackup(name=name, size_bytes=size_bytes, sidecar=_read_sidecar(path, vfs))
        )
    return found


def readable_files(directory: Path, vfs: Vfs) -> list[Path]:
    """Return the files below a directory, except in folders that cannot be read."""
    files = [directory / name for name in vfs.list_directory(directory)]
    for name in vfs.list_subdirectories(directory):
        with suppress(*_INACCESSIBLE):
            files += readable_files(directory / name, vfs)
    return files


def _read_sidecar(path: Path, vfs: Vfs) -> Sidecar | None:
    try:
        sidecar = path.with_name(path.name + SIDECAR_SUFFIX)
        return Sidecar.parse(read_file(vfs, sidecar, _SIDECAR_BYTES_MAX))
    except (*_INACCESSIBLE, BackupVerificationError):
        return None
