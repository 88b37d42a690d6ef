"""`MemoryVfs`: the simulated disk behind the interface that storage knows."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import TYPE_CHECKING

from vaylix_storage._vfs import DiskSpace
from vaylix_storage.testing._simulated_disk import Directory, Inode, Names, Survival

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_storage._vfs import File, Lock


class SimulatedCrash(Exception):  # noqa: N818 - it is an event, not an error
    """The simulated process has crashed.

    File system calls raise this until the test calls `power_cut` or `kill`, which start a new
    process.
    """


class MemoryVfs:
    """A simulated disk, on which a test can fail a call, crash the process or cut the power.

    A *changing call* is one that changes or syncs a file or directory. `call_count` counts these
    calls from the creation of this object.

    `reserves_space` says whether `File.allocate` works. `capacity_bytes` is how much the content of
    all files may take; a call that needs more fails with ENOSPC.

    Directories are durable as soon as they are made; a rename or removal of one needs
    `sync_directory`, like that of a file. Not thread-safe.
    """

    def __init__(self, *, reserves_space: bool = False) -> None:
        self.reserves_space = reserves_space
        self.capacity_bytes: int | None = None
        self.mount_points: set[Path] = set()
        self.call_count = 0
        self._crash_call = 0
        self._fail_call = 0
        self._fail_errno = errno.EIO
        self._is_down = False
        self._generation = 0
        self._disk = Names()
        self._locked: set[Directory] = set()
        # Paths with shared locks, once for each holder.
        self._shared: list[Directory] = []

    # What a test does to it

    def crash_at(self, call: int) -> None:
        """Raise SimulatedCrash instead of the changing call that brings `call_count` to `call`."""
        self._crash_call = call

    def fail_at(self, call: int, error: int = errno.EIO) -> None:
        """Let the changing call that brings `call_count` to `call` raise OSError."""
        self._fail_call = call
        self._fail_errno = error

    def kill(self) -> None:
        """Simulate a kill and restart of the process: all writes stay, and locks are released."""
        self._restart()

    def power_cut(
        self, data: Survival = Survival.NOTHING, names: Survival = Survival.NOTHING
    ) -> None:
        """Cut the power and boot again.

        `data` chooses which unsynced writes survive, and `names` which unsynced directory entries.
        """
        self._disk.power_cut(data, names)
        self._restart()

    def content(self, path: Path) -> bytes:
        """Return what a program would read from a file."""
        return bytes(self._disk.file(path).cached)

    def overwrite(self, path: Path, content: bytes) -> None:
        """Replace the content of a file at once and durably, to simulate bit rot or tampering.

        This does not count as a changing call.
        """
        inode = self._disk.file(path)
        inode.cached = bytearray(content)
        inode.durable = bytearray(content)
        inode.pending.clear()

    def remove(self, path: Path) -> None:
        """Delete a file to simulate its loss. This does not count as a changing call."""
        self._disk.lose(path)

    # What storage does to it

    def create(self, path: Path) -> File:
        """Create a file that must not exist."""
        self._count_call()
        if self._disk.find(path) is not None:
            raise FileExistsError(errno.EEXIST, "exists", str(path))
        inode = Inode()
        self._disk.add(path, inode)
        return _MemoryFile(self, inode)

    def open(self, path: Path) -> File:
        """Open an existing file for reading only."""
        self._check_up()
        return _MemoryFile(self, self._disk.file(path))

    def exists(self, path: Path) -> bool:
        """Return whether this path exists."""
        self._check_up()
        return self._disk.find(path) is not None

    def resolve(self, path: Path) -> Path:
        """Return an absolute path; there are no symbolic links on this disk."""
        self._check_up()
        return Path(os.path.normpath(Path("/") / path))

    def is_directory(self, path: Path) -> bool:
        """Return whether this path is a directory."""
        self._check_up()
        return isinstance(self._disk.find(path), Directory)

    def is_mount_point(self, path: Path) -> bool:
        """Return whether a test has put this path into `mount_points`."""
        self._check_up()
        return path in self.mount_points

    def list_directory(self, path: Path) -> list[str]:
        """Return the names of the files in a directory, sorted."""
        return self._list(path, Inode)

    def list_subdirectories(self, path: Path) -> list[str]:
        """Return the names of the directories in a directory, sorted."""
        return self._list(path, Directory)

    def make_directory(self, path: Path) -> None:
        """Create a directory with its parents, unless it exists."""
        if not isinstance(self._disk.find(path), Directory):
            self._count_call()
            self._disk.make_directory(path)

    def remove_directory(self, path: Path) -> None:
        """Remove an empty directory."""
        self._count_call()
        self._disk.remove_directory(path)

    def rename(self, source: Path, target: Path) -> None:
        """Give a file or a directory another name, replacing what has that name."""
        self._count_call()
        self._disk.rename(source, target)

    def unlink(self, path: Path) -> None:
        """Remove a file."""
        self._count_call()
        self._disk.unlink(path)

    def sync_directory(self, path: Path) -> None:
        """Make the creations, renames and removals in a directory survive a power cut.

        If `fail_at` makes this call fail, even a later sync does not make those changes durable.
        """
        directory = self._disk.directory(path)
        try:
            self._count_call()
        except OSError:
            self._disk.forget(directory)
            raise
        self._disk.sync(directory)

    def mode(self, path: Path) -> int:
        """Return the permissions of a file or directory."""
        self._check_up()
        return self._node(path).mode

    def set_mode(self, path: Path, mode: int) -> None:
        """Set the permissions of a file or directory. The change is durable without a sync."""
        self._count_call()
        self._node(path).mode = mode

    def is_own(self, path: Path) -> bool:
        """Return whether the file or directory belongs to the user of this process: all do."""
        self._check_up()
        self._node(path)
        return True

    def adopt_owner(self, path: Path, like: Path) -> None:
        """Do nothing, since every simulated file belongs to the user of this process."""

    def disk_space(self, path: Path) -> DiskSpace:
        """Return `capacity_bytes` (2**62 if it is None), and how many of these bytes are free."""
        self._check_up()
        self._disk.directory(path)
        total = 2**62 if self.capacity_bytes is None else self.capacity_bytes
        return DiskSpace(total, total - self._disk.size())

    def lock(self, path: Path) -> Lock:
        """Take the exclusive lock of a file, creating it."""
        directory = self._disk.directory(path.parent)
        if directory in self._locked or directory in self._shared:
            raise BlockingIOError(errno.EAGAIN, "locked", str(path))
        if self._disk.find(path) is None:
            self.create(path)
        self._locked.add(directory)
        return _MemoryLock(lambda: self._locked.discard(directory))

    def lock_shared(self, path: Path) -> Lock:
        """Take a reader's lock, which excludes `lock(path)`, without creating the file."""
        self._check_up()
        directory = self._disk.directory(path.parent)
        if directory in self._locked:
            raise BlockingIOError(errno.EAGAIN, "locked", str(path))
        shared = self._shared
        shared.append(directory)
        return _MemoryLock(lambda: shared.remove(directory))

    # Inside

    def count_call(self, generation: int) -> None:
        """Count a call for `crash_at` and `fail_at`. Only the files of this disk call this."""
        self.check_generation(generation)
        self._count_call()

    def check_room(self, inode: Inode, size: int) -> None:
        """Raise OSError (ENOSPC) if growing a file to `size` would exceed `capacity_bytes`."""
        grown = size - len(inode.cached)
        if self.capacity_bytes is not None and grown > self.capacity_bytes - self._disk.size():
            raise OSError(errno.ENOSPC, "no space left")

    def leads_to(self, path: Path, inode: Inode) -> bool:
        """Return whether `path` is still a name of the open file `inode`."""
        self._check_up()
        return self._disk.find(path) is inode

    def check_generation(self, generation: int) -> None:
        """Raise SimulatedCrash if a file was opened before the last `kill` or `power_cut`.

        The file passes the value that the property `generation` had when it was opened.
        """
        if generation != self._generation:
            raise SimulatedCrash("this file belongs to a process that has ended")
        self._check_up()

    @property
    def generation(self) -> int:
        """The number of calls of `kill` and `power_cut` so far."""
        return self._generation

    def _restart(self) -> None:
        self._is_down = False
        self._crash_call = self._fail_call = 0
        self._generation += 1
        self._locked.clear()
        # A new list: earlier locks belong to a process that has ended.
        self._shared = []

    def _check_up(self) -> None:
        if self._is_down:
            raise SimulatedCrash("the process has stopped")

    def _count_call(self) -> None:
        self._check_up()
        self.call_count += 1
        if self.call_count == self._crash_call:
            self._is_down = True
            raise SimulatedCrash(f"stopped before call {self.call_count}")
        if self.call_count == self._fail_call:
            raise OSError(self._fail_errno, f"call {self.call_count} failed")

    def _list(self, path: Path, kind: type[Directory | Inode]) -> list[str]:
        self._check_up()
        names = self._disk.directory(path).cached
        return sorted(name for name, node in names.items() if isinstance(node, kind))

    def _node(self, path: Path) -> Directory | Inode:
        node = self._disk.find(path)
        if node is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", str(path))
        return node


class _MemoryFile:
    __slots__ = ("_generation", "_inode", "_vfs")

    def __init__(self, vfs: MemoryVfs, inode: Inode) -> None:
        self._vfs = vfs
        self._inode = inode
        self._generation = vfs.generation

    def read_at(self, offset: int, size: int) -> bytes:
        self._vfs.check_generation(self._generation)
        return bytes(self._inode.cached[offset : offset + size])

    def write_at(self, offset: int, data: bytes) -> None:
        assert not any(self._inode.cached[offset : offset + len(data)]), "a write over data"
        try:
            self._vfs.count_call(self._generation)
        except OSError:
            # A failing write may have written something.
            self._inode.change(offset, data[: len(data) // 2])
            raise
        self._vfs.check_room(self._inode, offset + len(data))
        self._inode.change(offset, data)

    def size(self) -> int:
        self._vfs.check_generation(self._generation)
        return len(self._inode.cached)

    def allocate(self, offset: int, size: int) -> bool:
        self._vfs.count_call(self._generation)
        if not self._vfs.reserves_space:
            return False
        self._vfs.check_room(self._inode, offset + size)
        if offset + size > len(self._inode.cached):
            self._inode.change(offset + size, b"")
        return True

    def give_back(self, size: int) -> None:
        assert not any(self._inode.cached[size:]), "data is cut off"
        self._vfs.count_call(self._generation)
        self._inode.change(size, None)

    def sync(self) -> None:
        try:
            self._vfs.count_call(self._generation)
        except OSError:
            self._inode.pending.clear()
            raise
        self._inode.sync()

    def is_at(self, path: Path) -> bool:
        return self._vfs.leads_to(path, self._inode)

    def close(self) -> None:
        self._generation = -1


class _MemoryLock:
    __slots__ = ("_give_up",)

    def __init__(self, give_up: Callable[[], None]) -> None:
        self._give_up: Callable[[], None] | None = give_up

    def release(self) -> None:
        if self._give_up is not None:
            self._give_up()
            self._give_up = None
