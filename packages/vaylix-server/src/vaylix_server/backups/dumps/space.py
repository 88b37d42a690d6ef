"""Keeps dumps, uploads and restores out of the disk space that the log needs."""

from __future__ import annotations

import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_server.snapshots.disk_watch import wanted_bytes
from vaylix_storage.errors import BackupFileError

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_server.settings import Settings
    from vaylix_storage.backend import DiskPort


# The log needs space also if its growth triggers no snapshots, or very frequent ones.
_LOG_BYTES_MIN: Final = 64 * 1024 * 1024


class DumpSpace:
    """The reserve on the volumes of the data and of the archive. Any thread may use it."""

    def __init__(self, settings: Settings, disk: DiskPort | None) -> None:
        self._disk = disk
        self._log_bytes = max(settings.snapshot_wal_bytes, _LOG_BYTES_MIN)
        self._data_directory = settings.data_dir
        self._archive = settings.wal_archive_dir
        # The log cannot be shortened while the archive is full.
        self._protected = [path for path in (settings.data_dir, settings.wal_archive_dir) if path]

    def require(self, directory: Path, size_bytes: int) -> None:
        """Raise BackupFileError if so many more bytes in a directory would use the reserve."""
        if self._disk is None:
            return
        try:
            total, _, free = shutil.disk_usage(directory)
        except OSError:
            # The write reports what is wrong with the directory.
            return
        reserve = wanted_bytes(self._disk.snapshot_bytes, total, self._log_bytes)
        # Some file systems do not know their size.
        is_short = total and free - size_bytes < reserve
        if is_short and any(_share_space(directory, path) for path in self._protected):
            raise BackupFileError(
                f"no space for the dump, since the last {reserve} bytes of this disk are kept for "
                "the log; remove old dumps, lower --backup-retain or --wal-retain-bytes, or put "
                "--backup-dir on another volume"
            )

    def require_restore(self, log_bytes: int, history_bytes: int) -> None:
        """Raise BackupFileError if so much more log would use the reserve.

        The `history_bytes` of the log count as free, since appends remove them when they must.
        """
        if self._disk is None:
            return
        try:
            total, free = self._disk.space()
        except OSError:
            return
        if self._archive is not None:
            history_bytes = min(history_bytes, _free_beside(self._archive, self._data_directory))
        # The next snapshot holds only the restored keys.
        reserve = wanted_bytes(min(self._disk.snapshot_bytes, log_bytes), total, self._log_bytes)
        if total and free + history_bytes < log_bytes + reserve:
            raise BackupFileError(
                f"no space for the restore: it needs {log_bytes + reserve} bytes on the disk of "
                f"the data directory, and {free + history_bytes} are available; run SAVE, so that "
                "old log can go, put --backup-dir on another volume, or enlarge the disk"
            )


def _free_beside(directory: Path, other: Path) -> int:
    """Return the free bytes of a directory that are not also those of another one."""
    with suppress(OSError):
        if not _share_space(directory, other):
            return shutil.disk_usage(directory).free
    return 0


def _share_space(one: Path, other: Path) -> bool:
    with suppress(OSError):
        # The subvolumes of a pool differ in their device numbers, but not in their free space.
        return (
            one.stat().st_dev == other.stat().st_dev
            or shutil.disk_usage(one).free == shutil.disk_usage(other).free
        )
    return False
