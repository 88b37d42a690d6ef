"""A file system that can only be read: the offline tools access directories through it.

A tool that must not change anything gets one of these and cannot. `MeteredVfs` also counts what is
read, `RenamedVfs` shows a directory under another name, and `PlannedVfs` what would be after a
change that was not made yet.
"""

from __future__ import annotations

import errno
from contextlib import closing
from typing import TYPE_CHECKING, Final, NoReturn

from vaylix_storage._vfs import file_size
from vaylix_storage.offline.progress import no_progress

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from vaylix_storage._vfs import File, Lock, Vfs
    from vaylix_storage.offline.progress import Progress

_READ_ONLY: Final = "the file system is read-only"


class ReadOnlyVfs:
    """Another file system without the calls that change something: these raise OSError."""

    def __init__(self, vfs: Vfs) -> None:
        self._vfs = vfs

    def open(self, path: Path) -> File:
        """Open an existing file for reading only."""
        return self._vfs.open(path)

    def exists(self, path: Path) -> bool:
        """Return whether this path exists."""
        return self._vfs.exists(path)

    def resolve(self, path: Path) -> Path:
        """Return an absolute path without symbolic links."""
        return self._vfs.resolve(path)

    def is_directory(self, path: Path) -> bool:
        """Return whether this path is a directory."""
        return self._vfs.is_directory(path)

    def is_mount_point(self, path: Path) -> bool:
        """Return whether a file system begins here."""
        return self._vfs.is_mount_point(path)

    def list_directory(self, path: Path) -> list[str]:
        """Return the names of the regular files in a directory, sorted."""
        return self._vfs.list_directory(path)

    def list_subdirectories(self, path: Path) -> list[str]:
        """Return the names of the directories in a directory, sorted."""
        return self._vfs.list_subdirectories(path)

    def mode(self, path: Path) -> int:
        """Return the permissions of a file or directory."""
        return self._vfs.mode(path)

    def is_own(self, path: Path) -> bool:
        """Return whether a file or directory belongs to the user of this process."""
        return self._vfs.is_own(path)

    def lock_shared(self, path: Path) -> Lock:
        """Prevent that a file is locked."""
        return self._vfs.lock_shared(path)

    def _refuse(self, *arguments: object, **_named: object) -> NoReturn:
        raise OSError(errno.EROFS, _READ_ONLY, *map(str, arguments[:1]))

    create = make_directory = remove_directory = rename = unlink = _refuse
    sync_directory = set_mode = lock = _refuse


class _Unwritable:
    """The calls of a file that only a writer needs: refused."""

    __slots__ = ()

    def _refuse(self, *_arguments: object, **_named: object) -> NoReturn:
        raise OSError(errno.EROFS, _READ_ONLY)

    write_at = allocate = give_back = sync = _refuse


class _ReadFile(_Unwritable):
    """An open file that reports how much of it is read."""

    __slots__ = ("_file", "_note")

    def __init__(self, file: File, note: Callable[[int], None]) -> None:
        self._file = file
        self._note = note

    def read_at(self, offset: int, size: int) -> bytes:
        data = self._file.read_at(offset, size)
        self._note(len(data))
        return data

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()


class MeteredVfs(ReadOnlyVfs):
    """Reports how much of `total` bytes has been read."""

    def __init__(self, vfs: Vfs, progress: Progress, what: str, total: int) -> None:
        super().__init__(vfs)
        self._progress = progress
        self._what = what
        self._total = total
        self._done = 0
        progress(what, 0, total)

    def open(self, path: Path) -> File:
        """Open an existing file for reading only."""
        return _ReadFile(super().open(path), self._note)

    def finish(self) -> None:
        """Report that all has been read; later reads are not reported."""
        self._progress(self._what, self._total, self._total)
        self._progress = no_progress

    def _note(self, count: int) -> None:
        self._done += count
        # Some bytes are read twice, such as headers, and the end is up to `finish`.
        self._progress(self._what, min(self._done, max(self._total - 1, 0)), self._total)


class ContentFile(_Unwritable):
    """A small file that does not exist yet, as an open file."""

    __slots__ = ("_content",)

    def __init__(self, content: bytes) -> None:
        self._content = content

    def read_at(self, offset: int, size: int) -> bytes:
        return self._content[offset : offset + size]

    def size(self) -> int:
        return len(self._content)

    def close(self) -> None:
        pass


class ReopenedFile(_Unwritable):
    """A file that no longer changes, and holds a descriptor only during a call."""

    __slots__ = ("_path", "_vfs")

    def __init__(self, vfs: Vfs, path: Path) -> None:
        self._vfs = vfs
        self._path = path

    def read_at(self, offset: int, size: int) -> bytes:
        with closing(self._vfs.open(self._path)) as file:
            return file.read_at(offset, size)

    def size(self) -> int:
        return file_size(self._vfs, self._path)

    def close(self) -> None:
        pass


class CutFile(_ReadFile):
    """The first bytes of a file."""

    __slots__ = ("_limit",)

    def __init__(self, file: File, limit: int) -> None:
        super().__init__(file, lambda _count: None)
        self._limit = limit

    def read_at(self, offset: int, size: int) -> bytes:
        return self._file.read_at(offset, max(min(size, self._limit - offset), 0))

    def size(self) -> int:
        return min(self._file.size(), self._limit)


class RenamedVfs(ReadOnlyVfs):
    """Shows a directory under the name that it will have."""

    def __init__(self, vfs: Vfs, shown: Path, real: Path) -> None:
        super().__init__(vfs)
        self._shown = shown
        self._real = real

    def open(self, path: Path) -> File:
        """Open an existing file for reading only."""
        return super().open(self._to_real(path))

    def exists(self, path: Path) -> bool:
        """Return whether something will have this name."""
        return super().exists(self._to_real(path))

    def is_directory(self, path: Path) -> bool:
        """Return whether a directory will have this name."""
        return super().is_directory(self._to_real(path))

    def list_directory(self, path: Path) -> list[str]:
        """Return the names of the regular files in a directory, sorted."""
        return super().list_directory(self._to_real(path))

    def list_subdirectories(self, path: Path) -> list[str]:
        """Return the names of the directories in a directory, sorted."""
        return super().list_subdirectories(self._to_real(path))

    def mode(self, path: Path) -> int:
        """Return the permissions of a file or directory."""
        return super().mode(self._to_real(path))

    def is_own(self, path: Path) -> bool:
        """Return whether a file or directory belongs to the user of this process."""
        return super().is_own(self._to_real(path))

    def _to_real(self, path: Path) -> Path:
        if not path.is_relative_to(self._shown):
            return path
        return self._real / path.relative_to(self._shown)


class PlannedVfs(ReadOnlyVfs):
    """A directory as it would be if some files were removed, added or replaced.

    `cut` are names that would be another file's first bytes, by path; `put` are small files with
    their content. A name in neither that is in `removed` does not exist.
    """

    def __init__(
        self,
        vfs: Vfs,
        *,
        removed: frozenset[Path],
        cut: Mapping[Path, tuple[Path, int]],
        put: Mapping[Path, bytes],
    ) -> None:
        super().__init__(vfs)
        self._removed = removed
        self._cut = cut
        self._put = put

    def open(self, path: Path) -> File:
        """Open a file as it would be."""
        if path in self._put:
            return ContentFile(self._put[path])
        if path in self._cut:
            source, limit = self._cut[path]
            return CutFile(super().open(source), limit)
        if path in self._removed:
            raise FileNotFoundError(errno.ENOENT, "would be removed", str(path))
        return super().open(path)

    def exists(self, path: Path) -> bool:
        """Return whether something would have this name."""
        if path in self._put or path in self._cut:
            return True
        return path not in self._removed and super().exists(path)

    def list_directory(self, path: Path) -> list[str]:
        """Return the names of the files that would be in a directory, sorted."""
        added = {file.name for file in (*self._put, *self._cut) if file.parent == path}
        removed = {file.name for file in self._removed if file.parent == path}
        return sorted((set(super().list_directory(path)) - removed) | added)

    def mode(self, path: Path) -> int:
        """Return the permissions that a file would have."""
        if path in self._put:
            return 0o600
        return super().mode(self._cut[path][0] if path in self._cut else path)

    def is_own(self, path: Path) -> bool:
        """Return whether a file would belong to the user of this process."""
        is_planned = path in self._put or path in self._cut
        return is_planned or super().is_own(path)
