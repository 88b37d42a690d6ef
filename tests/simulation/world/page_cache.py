"""The changes of files that no sync has made durable, and the power cut that undoes them.

A *volume* is a folder at the top: a data directory, the backup, the dumps or the archive.
Paths are relative to the directory of the scenario.
"""

import os
from collections import defaultdict
from contextlib import suppress
from functools import partial
from os import rename, rmdir, unlink  # Imported before they are patched.
from pathlib import Path


class PageCache:
    def __init__(self):
        # By volume and inode: the offset of each write, the bytes there before, and the old size.
        self._writes = defaultdict(dict)
        # By volume and folder: a function that undoes each change of a name.
        self._names = defaultdict(dict)

    def before_write(self, path, descriptor, offset, size):
        status, old = os.fstat(descriptor), os.pread(descriptor, size, offset)
        writes = self._writes[volume_of(path)].setdefault(status.st_ino, [])
        writes.append((offset, old, status.st_size))

    def after_creation(self, path):
        self._add_undo(path, partial(_remove, Path(path)))

    def before_removal(self, path):
        self._add_undo(path, self._keep(path))

    def before_rename(self, source, target):
        put_back = self._keep(target)

        def undo():
            rename(target, source)  # noqa: PTH104 - that of `Path` is patched.
            put_back()

        self._add_undo(target, undo)

    def sync(self, path, descriptor):
        self._writes[volume_of(path)].pop(os.fstat(descriptor).st_ino, None)
        self._names[volume_of(path)].pop(path, None)

    def write_back(self, volume):
        self._writes.pop(volume, None)
        self._names.pop(volume, None)

    def cut_power(self, volume, draw=None):
        """Undo all changes. With `draw`, each file and folder may keep its first ones."""

        def lost(changes):
            return changes[draw.choice((0, draw.randint(0, len(changes)))) if draw else 0 :]

        writes = self._writes.pop(volume, {})
        for path in sorted(Path(volume).rglob("*")) if writes else ():
            if path.is_file():
                _undo_writes(path, lost(writes.get(path.lstat().st_ino, [])))
        for changes in reversed(self._names.pop(volume, {}).values()):
            for undo in reversed(lost(changes)):
                # The name may have been lost with a change of another folder.
                with suppress(FileNotFoundError):
                    undo()

    def cut_all_power(self):
        for volume in sorted({*self._writes, *self._names}):
            self.cut_power(volume)

    def _add_undo(self, path, undo):
        if folder := path.rpartition("/")[0]:
            self._names[volume_of(path)].setdefault(folder, []).append(undo)

    def _keep(self, path):
        """Return the function that brings the durable content of a file back."""
        file = Path(path)
        if file.is_symlink() or not file.is_file():
            return lambda: None
        content, status = file.read_bytes(), file.stat()
        writes = self._writes[volume_of(path)].pop(status.st_ino, [])

        def put_back():
            file.write_bytes(content)
            file.chmod(status.st_mode)
            os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
            _undo_writes(file, writes)

        return put_back


def volume_of(path):
    return path.partition("/")[0]


def _undo_writes(path, writes):
    for offset, old, size in reversed(writes):
        with path.open("r+b") as file:
            file.seek(offset)
            file.write(old)
            file.truncate(size)


def _remove(path):
    for each in [*sorted(path.rglob("*"), reverse=True), path]:
        (rmdir if each.is_dir() else unlink)(each)


page_cache = PageCache()
