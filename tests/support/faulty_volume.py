"""A directory of the real file system that fills up, or whose process seems to be killed."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path

from vaylix_storage import DiskSpace, RealVfs
from vaylix_storage._real_vfs import _RealFile

_CHANGES = {
    RealVfs: ("create", "make_directory", "rename", "unlink", "sync_directory"),
    _RealFile: ("write_at", "allocate", "give_back", "sync"),
}


class FaultyVolume:
    """Intercepts the storage's calls in this process. `heal` ends both faults."""

    def __init__(self, root: Path, monkeypatch) -> None:
        self._root = root
        self.heal()
        # The power is never cut here, so a sync only costs time.
        monkeypatch.setattr(RealVfs, "sync_directory", lambda *_: None)
        monkeypatch.setattr(_RealFile, "sync", lambda _: None)
        for owner, names in _CHANGES.items():
            for name in names:
                monkeypatch.setattr(owner, name, self._checked(name, getattr(owner, name)))
        real_space = RealVfs.disk_space

        def disk_space(vfs, path):
            if self._capacity is None or not path.is_relative_to(root):
                return real_space(vfs, path)
            return DiskSpace(self._capacity, max(self._capacity - self._used_bytes(), 0))

        monkeypatch.setattr(RealVfs, "disk_space", disk_space)

    def heal(self) -> None:
        self._capacity: int | None = None
        self._calls_left: int | None = None

    def fill(self, free_bytes: int) -> None:
        self._capacity = self._used_bytes() + free_bytes

    def crash_after(self, calls: int) -> None:
        """Let no change reach any disk after so many, as if the process had been killed there."""
        self._calls_left = calls

    def _checked(self, name, call):
        def checked(owner, *arguments):
            if self._calls_left is not None:
                self._calls_left -= 1
                if self._calls_left < 0:
                    raise OSError(errno.EIO, "the process was killed")
            if self._capacity is not None and name in {"write_at", "allocate"}:
                offset, what = arguments
                self._check_growth(owner, offset + (what if name == "allocate" else len(what)))
            return call(owner, *arguments)

        return checked

    def _check_growth(self, file: _RealFile, end: int) -> None:
        growth = end - file.size()
        is_here = Path(f"/proc/self/fd/{file._descriptor}").readlink().is_relative_to(self._root)
        if is_here and growth > 0 and self._used_bytes() + growth > self._capacity:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _used_bytes(self) -> int:
        used = 0
        for directory, _, names in os.walk(self._root):
            for name in names:
                with suppress(FileNotFoundError):
                    used += Path(directory, name).lstat().st_size
        return used
