"""The file system of the machine, behind the interface of `_vfs`.

Root works on data that belong to a service user: it rotates keys, copies a directory, or starts the
server once by mistake. So a file that root creates gets the owner of its directory, and a
replacement gets the owner of the file that it replaces.

On NFS, only the lock of a file reaches other machines; that of a directory is local. There an
exclusive lock needs a file that is open for writing, and a shared lock one that is open for
reading. A file that is removed while it is open keeps its directory from being removed or replaced.
A machine that is cut off for longer than its lease loses its locks. It learns that only by EIO from
a write through a locked descriptor ("Lost locks" in fcntl(2)).
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import re
import stat
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from vaylix_storage._names import VOLUME_SNAPSHOT_NAMES
from vaylix_storage._platform import sync_to_disk
from vaylix_storage._vfs import (
    DIRECTORY_MODE,
    FILE_MODE,
    NO_SPACE,
    DiskSpace,
    File,
    Lock,
    NotRegularFileError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


_ABSENT: Final = frozenset({errno.ENOENT, errno.ENOTDIR})
_CANNOT_LOCK: Final = frozenset({errno.ENOLCK, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS})
_CANNOT_READ: Final = _ABSENT | {errno.EACCES, errno.EPERM, errno.ELOOP, errno.ENXIO}
_CANNOT_ALLOCATE: Final = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EPERM})


class RealVfs:
    """The file system of the machine."""

    def create(self, path: Path) -> File:
        """Create a file that must not exist."""
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        descriptor = os.open(path, flags, FILE_MODE)
        _hand_over(descriptor, path.parent)
        return _RealFile(descriptor)

    def open(self, path: Path) -> File:
        """Open an existing file for reading only."""
        # Opening a pipe would block until it has a writer.
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        mode = os.fstat(descriptor).st_mode
        # For a directory, the first read raises the proper error.
        if not (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            os.close(descriptor)
            raise NotRegularFileError(errno.EINVAL, "it is not a regular file", str(path))
        return _RealFile(descriptor)

    def open_directory(self, path: Path) -> File:
        """Open a directory. Its `sync` does what `sync_directory` does, but opens nothing."""
        return _RealDirectory(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))

    def exists(self, path: Path) -> bool:
        """Return whether this path exists."""
        return _stat(path) is not None

    def resolve(self, path: Path) -> Path:
        """Return an absolute path without symbolic links."""
        return Path(os.path.realpath(path))

    def is_directory(self, path: Path) -> bool:
        """Return whether this path is a directory."""
        status = _stat(path)
        return status is not None and stat.S_ISDIR(status.st_mode)

    def is_mount_point(self, path: Path) -> bool:
        """Return whether `path` is a directory that is a mount point, also of a bind mount."""
        status, parent = _stat(path), _stat(path.parent)
        if status is None or parent is None or not stat.S_ISDIR(status.st_mode):
            return False
        if status.st_dev != parent.st_dev or status.st_ino == parent.st_ino:
            return True
        # A directory of the same file system can be mounted here, too; only the kernel knows.
        try:
            mounts = Path("/proc/self/mountinfo").read_bytes()
        except OSError:
            return False
        name = os.fsencode(self.resolve(path))
        escaped = re.sub(rb"[\\\s]", lambda found: b"\\%03o" % found[0][0], name)
        return any(line.split()[4] == escaped for line in mounts.splitlines())

    def list_directory(self, path: Path) -> list[str]:
        """Return the names of the regular files in a directory, sorted."""
        with os.scandir(path) as entries:
            return sorted(entry.name for entry in entries if entry.is_file(follow_symlinks=False))

    def list_subdirectories(self, path: Path) -> list[str]:
        """Return the sorted names of the subdirectories, except `.snapshot` and `.zfs`."""
        with os.scandir(path) as entries:
            names = {entry.name for entry in entries if entry.is_dir(follow_symlinks=False)}
        return sorted(names - VOLUME_SNAPSHOT_NAMES)

    def list_special(self, path: Path) -> list[str]:
        """Return the names that the other two listings omit, such as symbolic links, sorted."""
        listed = {*self.list_directory(path), *self.list_subdirectories(path)}
        return sorted(entry.name for entry in path.iterdir() if entry.name not in listed)

    def make_directory(self, path: Path) -> None:
        """Create a directory with its parents, unless it exists, and sync its directory entry."""
        missing = [parent for parent in (path, *path.parents) if not self.exists(parent)]
        for directory in reversed(missing):
            directory.mkdir(mode=DIRECTORY_MODE, exist_ok=True)
            self.adopt_owner(directory, directory.parent)
            self.sync_directory(directory.parent)
        if not missing:
            # A process that was killed may have made it without syncing its name. Where the parent
            # may not be read, or is of a kind that cannot be synced, another user made it.
            try:
                self.sync_directory(path.parent)
            except OSError as error:
                if error.errno not in {errno.EACCES, errno.EPERM, errno.EINVAL}:
                    raise

    def remove_directory(self, path: Path) -> None:
        """Remove an empty directory."""
        path.rmdir()

    def rename(self, source: Path, target: Path) -> None:
        """Give a file or directory another name, replacing what has that name."""
        if os.geteuid() == 0 and _stat(target) is not None:
            # A link, which cannot be opened like this, keeps its owner.
            with suppress(OSError), _opened(source) as descriptor:
                _hand_over(descriptor, target)
        source.rename(target)

    def unlink(self, path: Path) -> None:
        """Remove a file."""
        path.unlink()

    def sync_directory(self, path: Path) -> None:
        """Make the creations, renames and removals in a directory survive a power cut."""
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            sync_to_disk(descriptor, is_directory=True)
        finally:
            os.close(descriptor)

    def mode(self, path: Path) -> int:
        """Return the permissions of a file or directory."""
        return stat.S_IMODE(path.stat().st_mode)

    def set_mode(self, path: Path, mode: int) -> None:
        """Set the permissions of a file or directory."""
        path.chmod(mode)

    def is_own(self, path: Path) -> bool:
        """Return whether a file or directory belongs to the user of this process."""
        return path.stat().st_uid == os.geteuid()

    def is_writable(self, path: Path) -> bool:
        """Return whether permissions and mount options let this process add to a directory."""
        # With the real ids, the check would ignore the capabilities of a user other than root.
        is_effective = os.access in os.supports_effective_ids
        return os.access(path, os.W_OK | os.X_OK, effective_ids=is_effective)

    def adopt_owner(self, path: Path, like: Path) -> None:
        """Give the directory `path` the owner of `like`, if this process is root."""
        if os.geteuid() == 0:
            with _opened(path) as descriptor:
                _hand_over(descriptor, like)

    def disk_space(self, path: Path) -> DiskSpace:
        """Return the capacity of the file system, and the space that is free for this user."""
        status = os.statvfs(path)
        return DiskSpace(status.f_blocks * status.f_frsize, status.f_bavail * status.f_frsize)

    def lock(self, path: Path) -> Lock:
        """Lock the file `path` and its directory exclusively. A missing file is created."""
        lock = _RealLock()
        try:
            lock.acquire(path.parent, os.O_RDONLY | os.O_DIRECTORY)
            lock.acquire(path, os.O_RDWR | os.O_CREAT)
        except OSError:
            lock.release()
            raise
        return lock

    def lock_shared(self, path: Path) -> Lock:
        """Take a reader's lock, which excludes `lock(path)` but not other readers.

        It locks the directory, and the file if that can be read and locked. The file need not
        exist, but on NFS only its lock excludes a process of another machine.
        """
        lock = _RealLock()
        try:
            lock.acquire(path.parent, os.O_RDONLY | os.O_DIRECTORY, fcntl.LOCK_SH)
            lock.share_if_possible(path)
        except OSError:
            lock.release()
            raise
        return lock

    def hold_lock_file(self, path: Path) -> Callable[[], None]:
        """Lock a file, creating it if needed; return the function that removes and unlocks it.

        Unlike `lock`, this does not lock the directory.

        Raises BlockingIOError if the file is locked already. On a file system without locks, the
        call succeeds but does not keep other processes out.
        """
        lock = _RealLock()

        def remove() -> None:
            # While it is locked, so that no other writer has taken the name.
            with suppress(OSError):
                path.unlink()
            lock.release()

        try:
            lock.acquire(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK)
            if not lock.is_at(path):
                # Its holder has removed it between the opening and the locking.
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        except OSError as error:
            if error.errno not in _CANNOT_LOCK:
                lock.release()
                raise
        return remove


class _RealLock:
    __slots__ = ("_descriptors", "_process_id")

    def __init__(self) -> None:
        self._descriptors: list[int] = []
        self._process_id = os.getpid()

    def acquire(self, path: Path, flags: int, kind: int = fcntl.LOCK_EX) -> None:
        descriptor = os.open(path, flags | os.O_CLOEXEC, FILE_MODE)
        self._descriptors.append(descriptor)
        if flags & os.O_CREAT:
            _hand_over(descriptor, path.parent)
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)

    def share_if_possible(self, path: Path) -> None:
        try:
            # Opening a pipe would block until it has a writer.
            descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as error:
            if error.errno in _CANNOT_READ:
                return
            raise
        self._descriptors.append(descriptor)
        # In a copy made of hard links, the holder of the file may be the server of the original.
        if os.fstat(descriptor).st_nlink > 1:
            return
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in _CANNOT_LOCK:
                raise

    def is_at(self, path: Path) -> bool:
        return _RealFile(self._descriptors[-1]).is_at(path)

    def check(self) -> None:
        descriptor = self._descriptors[-1]
        try:
            # NFS may answer a read from its cache.
            os.pwrite(descriptor, b"\n", 0)
            sync_to_disk(descriptor)
            os.ftruncate(descriptor, 0)
        except OSError as error:
            if error.errno not in NO_SPACE:
                reason = f"the lock of the directory may be lost: {error.strerror}"
                raise OSError(error.errno, reason) from error

    def release(self) -> None:
        while self._descriptors:
            descriptor = self._descriptors.pop()
            # A child made by a fork has the same lock: closing it here would leave it with a child
            # that lives on, and unlocking it there would take it away from the parent.
            if os.getpid() == self._process_id:
                with suppress(OSError):
                    fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)


class _RealFile:
    __slots__ = ("_descriptor",)

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def read_at(self, offset: int, size: int) -> bytes:
        data = os.pread(self._descriptor, size, offset)
        while len(data) < size:
            more = os.pread(self._descriptor, size - len(data), offset + len(data))
            if not more:
                break
            data += more
        return data

    def write_at(self, offset: int, data: bytes) -> None:
        written = os.pwrite(self._descriptor, data, offset)
        while written < len(data):
            more = os.pwrite(self._descriptor, data[written:], offset + written)
            if more == 0:
                raise OSError(errno.EIO, "write made no progress")
            written += more

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def allocate(self, offset: int, size: int) -> bool:
        fallocate = _fallocate()
        if fallocate is None:
            return False
        while (error := fallocate(self._descriptor, offset, size)) == errno.EINTR:
            pass
        if error and error not in _CANNOT_ALLOCATE:
            raise OSError(error, os.strerror(error))
        return not error

    def give_back(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def sync(self) -> None:
        sync_to_disk(self._descriptor)

    def lock(self) -> None:
        fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def is_at(self, path: Path) -> bool:
        status = _stat(path)
        return status is not None and os.path.samestat(status, os.fstat(self._descriptor))

    def close(self) -> None:
        # Another file gets this number, so no later call may use it.
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


class _RealDirectory(_RealFile):
    __slots__ = ()

    def sync(self) -> None:
        sync_to_disk(self._descriptor, is_directory=True)


def _stat(path: Path) -> os.stat_result | None:
    """Return the status of what has this name, None when nothing has it.

    `Path.exists` answers False for every error from Python 3.14 on, and a file that cannot be
    reached for a moment must not be mistaken for a missing one.
    """
    try:
        return path.stat()
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise


@contextmanager
def _opened(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _hand_over(descriptor: int, like: Path) -> None:
    """If this process is root, give a file or directory the owner that `like` has."""
    if os.geteuid() != 0:
        return
    own, other = os.fstat(descriptor), like.stat()
    # The owner of the directory must not get a file from elsewhere by a hard link to it.
    is_linked = stat.S_ISREG(own.st_mode) and own.st_nlink > 1
    if (own.st_uid, own.st_gid) == (other.st_uid, other.st_gid) or is_linked:
        return
    # A root without this right, as in some containers, keeps what it makes.
    with suppress(PermissionError):
        os.fchown(descriptor, other.st_uid, other.st_gid)


@cache
def _fallocate() -> Callable[[int, int, int], int] | None:
    """Return fallocate(2), which returns its errno, or None where there is none.

    `os.posix_fallocate` is unsuitable: on a file system that cannot reserve space glibc writes
    every block instead.
    """
    library = ctypes.CDLL(None, use_errno=True)
    function = getattr(library, "fallocate64", None) or getattr(library, "fallocate", None)
    if function is None:
        return None
    function.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)

    def fallocate(descriptor: int, offset: int, size: int) -> int:
        return ctypes.get_errno() if function(descriptor, 0, offset, size) else 0

    return fallocate
