"""Retention of the dumps in the backup directory.

While retention is on, the sidecar of a new dump names this node and the path. Only such dumps are
counted and removed, so one that was copied, renamed or written by another node stays. So does the
newest good one: it has its digest, and no warning that its data may be old. The sidecar also
numbers the dumps, so that their order does not depend on the clock.
"""

from __future__ import annotations

import hashlib
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_storage import RealVfs
from vaylix_storage.logical_backup import BackupDirectory, list_backups
from vaylix_storage.logical_backup.internal import STAGING, readable_files

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage.logical_backup import Sidecar


# Another node may share the directory, and still be writing a younger file.
_ABANDONED_SECONDS: Final = 3600
_HEADER_BYTES: Final = 4096


class DumpRetention:
    """Keeps `count` dumps, or all for None. Its methods block, and run while no dump is written."""

    def __init__(self, directory: Path, node_id: str, count: int | None) -> None:
        self._directory = directory
        self._node_id = node_id
        self.count = count
        self._last_number = 0

    def mark(self, sidecar: Sidecar, path: Path) -> Sidecar:
        """Return the sidecar for a new dump, whose path is resolved. Call `prune` first."""
        if self.count is None:
            return sidecar
        name = str(path.relative_to(self._directory.resolve()))
        self._last_number += 1
        retention_id = f"{self._node_id}/{self._last_number}/{name}"
        return msgspec.structs.replace(sidecar, retention_id=retention_id)

    def prune(self, now_ms: int, written: Path | None) -> list[Path]:
        """Remove old dumps and what crashes have left; return their paths.

        The dump that was just `written` counts as the newest, also if the `prune` before it failed.
        Raises OSError and BackupError.
        """
        # Read once, since a reload may change it.
        if (count := self.count) is None:
            return []
        base = self._directory.resolve()
        own: dict[Path, Sidecar] = {}
        numbers: dict[Path, int] = {}
        for each in list_backups(base, RealVfs()):
            if each.sidecar and each.fits and (number := self._number_of(each.name, each.sidecar)):
                own[base / each.name], numbers[base / each.name] = each.sidecar, number
                self._last_number = max(self._last_number, number)
        newest_first = sorted(own, key=lambda path: (path != written, -numbers[path]))
        old = newest_first[count:]
        if old:
            good = next((path for path in newest_first if _is_good(path, own[path])), None)
            old = [path for path in old if path != good]
        files = BackupDirectory(base, vfs=RealVfs())
        old = [path for path in old if files.remove(str(path), own[path])]
        for path in readable_files(base, RealVfs()):
            with suppress(FileNotFoundError):
                is_abandoned = now_ms / 1000 - path.lstat().st_mtime > _ABANDONED_SECONDS
                if is_abandoned and STAGING.search(path.name):
                    path.unlink()
                    old.append(path)
        return old

    def _number_of(self, name: str, sidecar: Sidecar) -> int | None:
        """Return the number of a dump, if this node has marked it under that name."""
        pattern = f"{re.escape(self._node_id)}/([0-9]{{1,20}})/{re.escape(name)}"
        found = re.fullmatch(pattern, sidecar.retention_id or "")
        return int(found[1]) if found else None


def _is_good(path: Path, sidecar: Sidecar) -> bool:
    with path.open("rb") as file:
        if b'"warning":' in file.read(_HEADER_BYTES).partition(b'"entries":')[0]:
            return False
        file.seek(0)
        return hashlib.file_digest(file, "sha256").hexdigest() == sidecar.sha256
