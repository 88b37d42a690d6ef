"""The backup store for a directory: `--backup-url PATH` or `file:///PATH`."""

from __future__ import annotations

import errno
import os
import re
from contextlib import suppress
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import BackupScheme, PermanentStoreError, StoredFile
from vaylix_storage import RealVfs, replace_file_durably
from vaylix_storage.offline.internal import VOLUME_SNAPSHOT_NAMES

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


_READ_BYTES: Final = 1024 * 1024
# Listed at once: after each system call, a thread waits up to 5 ms for the GIL of a busy caller.
_LISTED_FILES: Final = 16_384
# A file is written here and then renamed.
_STAGING: Final = ".uploads"
_SKIPPED_FOLDERS: Final = VOLUME_SNAPSHOT_NAMES | {_STAGING, "lost+found"}
_STAGED_NAME: Final = re.compile(r"[0-9a-f]{32}\.tmp")
_ABANDONED_SECONDS: Final = 86_400


class DirectoryStore:
    """A `BackupStore` in a directory. It never creates that: a volume may be missing there."""

    def __init__(self, root: Path) -> None:
        self._root = root.absolute()
        self._vfs = RealVfs()
        # The innermost mount point that the root has been in.
        self._mount: Path | None = None
        self._marker: Path | None = None

    def remember_mount(self, marker: Path) -> None:
        """Keep the mount point in this file: without its volume, it looks like an empty store."""
        self._marker = marker
        with suppress(OSError):
            mount = Path(os.fsdecode(marker.read_bytes()))
            if Path(os.path.realpath(self._root)).is_relative_to(mount):
                self._mount = mount

    def put(self, name: str, chunks: Iterable[bytes]) -> None:
        """Write a file under a temporary name, sync it, and rename it."""
        self._check_root(OSError)
        path, staged = self._root / name, self._root / _STAGING / f"{os.urandom(16).hex()}.tmp"
        self._vfs.make_directory(staged.parent)
        file = self._vfs.create(staged)
        try:
            try:
                # Before the first write, which may need their space.
                self._remove_abandoned(staged)
                offset = 0
                for chunk in chunks:
                    file.write_at(offset, chunk)
                    # Piecemeal, since a sync of the log on the same disk waits for all unsynced.
                    if offset // _READ_BYTES < (offset + len(chunk)) // _READ_BYTES:
                        file.sync()
                    offset += len(chunk)
                file.sync()
            finally:
                file.close()
            self._vfs.make_directory(path.parent)
            self._vfs.rename(staged, path)
        finally:
            staged.unlink(missing_ok=True)
        for folder in Path(name).parents:
            self._vfs.sync_directory(self._root / folder)

    def get(self, name: str) -> Iterator[bytes]:
        """Yield the content of a file."""
        with (self._root / name).open("rb") as file:
            while chunk := file.read(_READ_BYTES):
                yield chunk

    def has_file(self, name: str) -> bool:
        """Return whether a file exists. Opens it, since NFS answers `stat` from a cache."""
        with suppress(FileNotFoundError), (self._root / name).open("rb"):
            return True
        return False

    def list(self, prefix: str) -> Iterator[StoredFile]:
        """Yield the files in a folder and below it."""
        self._check_root(PermanentStoreError)
        files = self._walk(prefix)
        while page := tuple(islice(files, _LISTED_FILES)):
            yield from page

    def _walk(self, prefix: str) -> Iterator[StoredFile]:
        # A folder or file can be removed at any time, by another node.
        with suppress(FileNotFoundError):
            for entry in _scan(self._root / prefix):
                name = prefix + entry.name
                if entry.is_file():
                    try:
                        stat = entry.stat()
                    except FileNotFoundError:
                        continue
                    yield StoredFile(name, stat.st_size, stat.st_mtime_ns // 1_000_000)
                elif entry.is_dir(follow_symlinks=False) and entry.name not in _SKIPPED_FOLDERS:
                    yield from self._walk(f"{name}/")

    def delete(self, name: str) -> None:
        """Remove a file, and its folder if that is then empty."""
        path = self._root / name
        path.unlink(missing_ok=True)
        if path.parent != self._root:
            try:
                path.parent.rmdir()
            except OSError as error:
                if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOENT):
                    raise

    def _check_root(self, error: type[OSError]) -> None:
        """Keep the backup off the node's own disk while its file system is not mounted."""
        if not self._root.exists():
            raise error(f"{self._root} does not exist; mount its volume, or create it there")
        # With the dot, an automounter mounts the volume.
        if self._mount is not None and not os.path.ismount(f"{self._mount}/."):
            way = f"; if it is to have no volume, delete {self._marker} and restart"
            raise error(f"{self._mount} is not mounted any more{way if self._marker else ''}")
        root = self._root.resolve()
        mount = next(filter(os.path.ismount, (root, *root.parents)), None)
        known, self._mount = self._mount, mount
        if self._marker and mount and mount not in (known, mount.parent):
            # A full or read-only data directory must not stop the backup.
            with suppress(OSError):
                replace_file_durably(self._vfs, self._marker, bytes(mount))

    def _remove_abandoned(self, staged: Path) -> None:
        """Remove what killed processes have left, by the clock of the file system."""
        limit = staged.stat().st_mtime - _ABANDONED_SECONDS
        for other in staged.parent.iterdir():
            with suppress(FileNotFoundError):
                if _STAGED_NAME.fullmatch(other.name) and other.stat().st_mtime < limit:
                    other.unlink()


def _scan(folder: Path) -> Iterator[os.DirEntry[str]]:
    """Yield the entries of a folder, skipping none of the files that are added in name order.

    A scan may skip a file that is added meanwhile, and show a later one. So the first scan only
    finds the last name. All files before it exist when the second scan begins.
    """
    with os.scandir(folder) as entries:
        last = max(entries, key=attrgetter("name"), default=None)
    if last is not None:
        yield last
        with os.scandir(folder) as entries:
            yield from (entry for entry in entries if entry.name < last.name)


def _open(url: str) -> DirectoryStore:
    scheme, separator, path = url.partition("://")
    if not separator or scheme.lower() != "file":
        # As a relative path, `s3:/bucket` would quietly keep the backup on the node's own disk.
        if ":" in url.partition("/")[0]:
            raise ValueError("expected SCHEME://..., or a path; begin one that has a colon with ./")
        return DirectoryStore(Path(os.path.expanduser(url)))  # noqa: PTH111 - never raises
    if not path.startswith("/"):
        raise ValueError("expected file:///PATH, with three slashes")
    return DirectoryStore(Path(unquote(path)))


@hookimpl
def vaylix_backup_stores() -> list[BackupScheme]:
    """Register the store."""
    return [BackupScheme(name="file", open=_open)]
