"""The file system calls of the audit log, behind an interface.

A test can make any of them fail, or cut the power between two (`vaylix_audit.testing`). All methods
raise OSError, as the system does.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final, Protocol

from vaylix_audit._platform import sync_to_disk

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path


_FILE_MODE: Final = 0o600
_DIRECTORY_MODE: Final = 0o700
_CHUNK_BYTES: Final = 256 * 1024


class File(Protocol):
    """An open regular file. One thread at a time may write, and one may sync."""

    def read_at(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes from `offset`. An empty result means the end of the file."""
        ...

    def write_at(self, offset: int, data: bytes) -> int:
        """Write at `offset` with one system call; return how many bytes of `data` it has taken."""
        ...

    def size(self) -> int:
        """Return the length of the file in bytes."""
        ...

    def truncate(self, size: int) -> None:
        """Cut the file to `size` bytes."""
        ...

    def sync(self) -> None:
        """Return when content and length of the file are on the disk (fdatasync)."""
        ...

    def close(self) -> None:
        """Close the file, and release the lock if `FileSystem.open_locked` has opened it."""
        ...


class FileSystem(Protocol):
    """The file operations that the audit log needs. `RealFileSystem` is the default."""

    def exists(self, path: Path) -> bool:
        """Return whether there is something at this path."""
        ...

    def open_to_read(self, path: Path) -> File:
        """Open an existing file for reading."""
        ...

    def open_locked(self, path: Path) -> File:
        """Open a file for reading and writing and lock it; BlockingIOError if it is locked.

        A missing file is created, empty, with mode 0600. Its directory entry is durable only after
        `sync_directory`.
        """
        ...

    def make_directory(self, path: Path) -> None:
        """Create a directory, mode 0700, with its parents, unless it exists.

        The new directory entries are on the disk when this returns.
        """
        ...

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file, replacing the target."""
        ...

    def unlink(self, path: Path) -> None:
        """Remove a file."""
        ...

    def sync_directory(self, path: Path) -> None:
        """Make the creations, renames and removals of files in the directory `path` durable."""
        ...


def read_chunks(file: File, start: int = 0, end: int | None = None) -> Iterator[bytes]:
    """Read a file in chunks, up to `end` or to its end."""
    offset = start
    while end is None or offset < end:
        size = _CHUNK_BYTES if end is None else min(_CHUNK_BYTES, end - offset)
        chunk = file.read_at(offset, size)
        if not chunk:
            return
        yield chunk
        offset += len(chunk)


def write_whole(file: File, offset: int, data: bytes) -> None:
    """Write all of `data`; with one call, unless the system takes less than it was given."""
    written = file.write_at(offset, data)
    while written < len(data):
        more = file.write_at(offset + written, data[written:])
        if more == 0:
            raise OSError(errno.EIO, "write made no progress")
        written += more


def write_chunks(file: File, offset: int, chunks: Iterable[bytes]) -> None:
    """Write chunks one after the other, from `offset` on."""
    for chunk in chunks:
        write_whole(file, offset, chunk)
        offset += len(chunk)


def replace_file(path: Path, chunks: Iterable[bytes], file_system: FileSystem) -> None:
    """Create or replace a file, atomically and durably."""
    staging = path.with_name(path.name + ".tmp")
    with closing(file_system.open_locked(staging)) as file:
        file.truncate(0)
        write_chunks(file, 0, chunks)
        file.sync()
    file_system.rename(staging, path)
    file_system.sync_directory(path.parent)


def _open_for_owner(path: Path, flags: int) -> int:
    """Open something new; if this process is root, give it to the owner of its directory."""
    descriptor = os.open(path, flags, _FILE_MODE)
    if os.geteuid() == 0:
        # A root without this right, as in some containers, keeps what it makes.
        with suppress(OSError):
            parent = path.parent.stat()
            os.fchown(descriptor, parent.st_uid, parent.st_gid)
    return descriptor


class RealFileSystem:
    """The file system of the machine."""

    def exists(self, path: Path) -> bool:
        """Return whether there is something at this path; OSError if that cannot be found out."""
        # `Path.exists` returns False for some errors, and from Python 3.14 on for all. A log that
        # cannot be read for a moment must not look like one that is missing.
        try:
            path.stat()
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def open_to_read(self, path: Path) -> File:
        """Open an existing file for reading."""
        # Without O_NONBLOCK a pipe would wait for a writer before it can be refused.
        return _RealFile(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC))

    def open_locked(self, path: Path) -> File:
        """Open a file for reading and writing, creating it if need be, and lock it."""
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        try:
            # Only a new file is handed over, never one that a link leads to.
            descriptor = _open_for_owner(path, flags | os.O_EXCL)
        except FileExistsError:
            descriptor = os.open(path, flags, _FILE_MODE)
        file = _RealFile(descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            file.close()
            raise
        return file

    def make_directory(self, path: Path) -> None:
        """Create a directory with its parents, unless it exists; sync their directory entries."""
        missing = [parent for parent in (path, *path.parents) if not self.exists(parent)]
        for directory in reversed(missing):
            directory.mkdir(mode=_DIRECTORY_MODE, exist_ok=True)
            os.close(_open_for_owner(directory, os.O_DIRECTORY | os.O_NOFOLLOW))
            self.sync_directory(directory.parent)
        if not missing:
            # A killed process may have made it without syncing its name. Without the permission to
            # sync the parent, it was made by another user, and there is nothing to complete.
            with suppress(PermissionError):
                self.sync_directory(path.parent)

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file, replacing the target."""
        source.rename(target)

    def unlink(self, path: Path) -> None:
        """Remove a file."""
        path.unlink()

    def sync_directory(self, path: Path) -> None:
        """Make the creations, renames and removals of files in the directory `path` durable."""
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync_to_disk(descriptor, is_directory=True)
        finally:
            os.close(descriptor)


class _RealFile:
    __slots__ = ("_descriptor",)

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.close(descriptor)
            raise OSError(errno.EINVAL, "not a regular file")

    def read_at(self, offset: int, size: int) -> bytes:
        return os.pread(self._descriptor, size, offset)

    def write_at(self, offset: int, data: bytes) -> int:
        return os.pwrite(self._descriptor, data, offset)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def sync(self) -> None:
        sync_to_disk(self._descriptor)

    def close(self) -> None:
        # Another file gets this number, so no later call may use it.
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
