"""Let work lack a file descriptor at each of its opens in turn, once and for a while.

for shortage in shortages():
    disk = ShortVfs()
    disk.shortage = shortage
    shortage.repeat(work)
"""

from __future__ import annotations

import copy
import errno
import io
import itertools
import math
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

from vaylix_audit.testing import MemoryFileSystem
from vaylix_storage.errors import StorageError
from vaylix_storage.testing import MemoryVfs


class Shortage:
    """Fails `length` opens from the one with the number `first` on, or all until `end`."""

    def __init__(self, first: float = 1, length: float = math.inf) -> None:
        self.first = first
        self.failed_count = 0
        self._length = length
        self._open_count = 0

    def open(self) -> None:
        self._open_count += 1
        if self._open_count >= self.first and self.failed_count < self._length:
            self.failed_count += 1
            number = errno.ENFILE if self._length == 1 else errno.EMFILE
            raise OSError(number, os.strerror(number))

    def end(self) -> None:
        self._length = 0

    def repeat(self, work: Callable[[], object], meanwhile: Callable[[], object] = list) -> bool:
        """Do the work. If it fails, end the shortage, do it again, and return True."""
        try:
            work()
        except StorageError:
            assert self.failed_count
            self.end()
            meanwhile()
            work()
            return True
        return False


def shortages(lengths: tuple[float, ...] = (1, math.inf)) -> Iterator[Shortage]:
    """Yield a shortage of each length for each open, until one comes too late."""
    for first in itertools.count(1):
        for length in lengths:
            yield (shortage := Shortage(first, length))
            if not shortage.failed_count:
                return


def _opening(method):
    def call(self, *arguments):
        self.shortage.open()
        return method(self, *arguments)

    return call


class ShortVfs(MemoryVfs):
    """A simulated disk with a `shortage`, which a power cut ends."""

    def __init__(self) -> None:
        super().__init__()
        self.shortage = Shortage(math.inf)

    create = _opening(MemoryVfs.create)
    open = _opening(MemoryVfs.open)
    list_directory = _opening(MemoryVfs.list_directory)
    list_subdirectories = _opening(MemoryVfs.list_subdirectories)
    make_directory = _opening(MemoryVfs.make_directory)
    sync_directory = _opening(MemoryVfs.sync_directory)

    @_opening
    def open_directory(self, path: Path):
        return SimpleNamespace(sync=lambda: MemoryVfs.sync_directory(self, path), close=list)

    def power_cut(self, *survivals) -> None:
        self.shortage.end()
        super().power_cut(*survivals)

    def after_power_cut(self, *survivals) -> ShortVfs:
        """Return a copy of the disk as a power cut would leave it."""
        twin = copy.deepcopy(self)
        twin.power_cut(*survivals)
        return twin


class ShortFileSystem(MemoryFileSystem):
    """The same for the audit log."""

    def __init__(self) -> None:
        super().__init__()
        self.shortage = Shortage(math.inf)

    open_to_read = _opening(MemoryFileSystem.open_to_read)
    open_locked = _opening(MemoryFileSystem.open_locked)
    make_directory = _opening(MemoryFileSystem.make_directory)
    sync_directory = _opening(MemoryFileSystem.sync_directory)


class ShortDirectory:
    """Applies its `shortage` to the opens of this process below a real directory."""

    def __init__(self, monkeypatch, directory: Path) -> None:
        self.shortage = Shortage(math.inf)
        self.directory = directory
        for module, name in ((os, "open"), (os, "scandir"), (os, "listdir"), (io, "open")):
            monkeypatch.setattr(module, name, self._guard(getattr(module, name)))

    def _guard(self, function):
        def call(path=".", *arguments, **options):
            if isinstance(path, str | Path) and Path(path).is_relative_to(self.directory):
                self.shortage.open()
            return function(path, *arguments, **options)

        return call
