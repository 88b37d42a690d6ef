"""Restores a backup into the data directory of a plugin's storage backend.

A backend may derive the location of its data from the path of the directory. So, unlike `wal`, it
is filled under the final name:

1. `RestoreTarget` installs a directory whose backend marker says that the restore is unfinished.
2. The backend is opened for the first time in a new subdirectory, since it may expect an empty
   one. The files that it creates are moved up.
3. The backend is opened in the target, filled, opened again, and read back.
4. The marker gets the id of the storage. From then on, a server starts.

A repeated restore continues at step 2 or 3. It deletes no file in the target, because it cannot
distinguish the files of the backend from those of the operator.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_server.app import backend_filling as filling
from vaylix_server.app.backend_marker import finish_restore, mark_restoring, restoring_backend
from vaylix_server.backups.continuous.recovery.restore import new_history, report_of
from vaylix_server.errors import SettingsError
from vaylix_server.interfaces import StorageRequest
from vaylix_server.state.restore_report import read_restore_report, write_restore_report
from vaylix_server.system.plugin_objects import check_storage
from vaylix_storage import RealVfs
from vaylix_storage.errors import DirectoryLockedError, RestoreTargetError
from vaylix_storage.offline.internal import (
    BACKEND_MARKER_NAME,
    LOST_AND_FOUND,
    REPORT_NAME,
    SERVER_LOCK_NAME,
    RestoreTarget,
    begin_building,
    content_names,
    hand_over,
    is_unfinished,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_server.backups.continuous.recovery.restore import Restored
    from vaylix_server.interfaces import KeySource, StorageBackend
    from vaylix_server.settings import Settings
    from vaylix_server.state.restore_report import RestoreReport
    from vaylix_storage.backend import Storage
    from vaylix_storage.offline.internal import NewHistory
    from vaylix_storage.offline.progress import Progress


# Holds the files of step 2. It has the suffix `.tmp` until the backend has created all of them.
_FIRST_FILES_NAME: Final = ".first-open"
# All that a target holds after step 1.
_CLAIM_NAMES: Final = frozenset((BACKEND_MARKER_NAME, REPORT_NAME, LOST_AND_FOUND))
_EMPTY_REMEDY: Final = "empty that storage or configure another one, and repeat the restore"


@dataclass(slots=True, kw_only=True)
class BackendRestore:
    """One restore into `settings.data_dir`. Raises StorageError, ServerError and OSError."""

    backend: StorageBackend
    settings: Settings
    key_source: KeySource
    force: bool
    # Shows a remark to the operator.
    note: Callable[[str], None]
    # The target without symbolic links, and the last name of the path that a server is given.
    _path: Path = field(init=False)
    _name: str = field(init=False)

    def __post_init__(self) -> None:
        # The restore may replace the working directory, after which no relative path resolves.
        self._path = RealVfs().resolve(self.settings.data_dir)
        self._name = Path(os.path.abspath(self.settings.data_dir)).name  # noqa: PTH100 - keeps links

    def check(self) -> None:
        """Raise unless the target and the backend can take a restore; changes no data."""
        if not self.backend.is_durable:
            raise self._unfit("keeps no data")
        if self._is_begun():
            self._lock()()
            return
        self._checked_target()
        # Only an open storage shows its ports, and the target must not change yet.
        try:
            scratch = tempfile.TemporaryDirectory(prefix="vaylix-restore-")
        except OSError:
            # A container may have no writable folder for that. `install` makes the same checks.
            return
        with scratch, self._opened(Path(scratch.name) / self._name) as storage:
            if filling.holds_data(storage, None):
                raise self._occupied(_EMPTY_REMEDY)

    def install(self, restored: Restored, *, now_ms: int, progress: Progress) -> Path | None:
        """Fill the target; return where an old one is kept."""
        report = report_of(restored)
        replaced = None if self._is_begun() else self._claim_target(report, now_ms)
        try:
            with ExitStack() as stack:
                stack.callback(self._lock())
                self._create_first_files()
                history = stack.enter_context(new_history(restored, now_ms, progress))
                node_id = self._fill(history, report)
                hand_over(self._path, self._path, RealVfs())
                finish_restore(self._path, self.backend.name, node_id)
        except BaseException:
            kept = "" if replaced is None else f"; the old target is kept in {replaced}"
            self.note(f"no server starts in {self._path} until the restore is repeated{kept}")
            raise
        return replaced

    def _server_path(self) -> Path:
        """Return the target as it was given, like a server, unless that no longer leads to it."""
        given = self.settings.data_dir
        return given if given.exists() and given.samefile(self._path) else self._path

    def _is_begun(self) -> bool:
        """Return whether an earlier attempt has completed step 1."""
        is_marked = restoring_backend(self._path) == self.backend.name
        return is_marked and not is_unfinished(self._path, RealVfs())

    def _lock(self) -> Callable[[], None]:
        """Keep a second restore out; return the function that ends the lock."""
        try:
            return RealVfs().hold_lock_file(self._path / SERVER_LOCK_NAME)
        except BlockingIOError as error:
            raise DirectoryLockedError(
                "another process has the target open",
                path=self._path,
                remedy="wait until it has ended, or choose another target",
            ) from error

    def _checked_target(self) -> RestoreTarget:
        target = RestoreTarget(self.settings.data_dir, RealVfs(), replaces_plugins=True)
        target.check((), force=self.force)
        return target

    def _claim_target(self, report: RestoreReport, now_ms: int) -> Path | None:
        target = self._checked_target()
        with target.building():
            begin_building(target.staging, target.vfs)
            target.write_report(report)
            mark_restoring(target.staging, self.backend.name)
            return target.install(target.staging, now_ms, force=self.force)

    def _create_first_files(self) -> None:
        vfs, ready = RealVfs(), self._path / _FIRST_FILES_NAME
        unready = ready.with_suffix(".tmp")
        if unready.exists():
            shutil.rmtree(unready)
        if content_names(self._path, vfs) <= _CLAIM_NAMES:
            vfs.make_directory(unready)
            # The same last name, in case the backend finds its data by that.
            with self._opened(unready / self._name):
                pass
            vfs.rename(unready, ready)
            vfs.sync_directory(self._path)
        if ready.exists():
            _move_contents(ready / self._name, self._path)
            shutil.rmtree(ready)
            vfs.sync_directory(self._path)

    def _fill(self, history: NewHistory, report: RestoreReport) -> str:
        """Write and verify the state; return the id of the storage."""
        with self._opened(self._server_path()) as storage:
            if filling.holds_data(storage, read_restore_report(self._path)):
                raise self._occupied(
                    f"{_EMPTY_REMEDY}; to use those data instead, move {self._path} away, and give "
                    "the old target, if there was one, its name back"
                )
            if not filling.can_take(storage, history.meta):
                raise RestoreTargetError(
                    "an interrupted restore has stored another state, which this one cannot follow",
                    path=self._path,
                    remedy="repeat that restore, or empty the target and any storage outside of it",
                )
            filling.append_placeholders(storage, history.meta)
            report = msgspec.structs.replace(report, node_id=storage.node_id)
            write_restore_report(self._path, report)
            checksum = filling.replace_placeholders(storage, history)
        with self._opened(self._server_path()) as storage:
            filling.read_back(storage, history.meta, checksum)
            if storage.encryption_key_id is None:
                self.note(f"--storage-backend {self.backend.name} does not encrypt the data")
            return storage.node_id

    @contextmanager
    def _opened(self, directory: Path) -> Iterator[Storage]:
        # Placeholders must not reach an archive.
        settings = replace(
            self.settings,
            data_dir=directory,
            wal_sync="sync",
            wal_archive_dir=None,
            wal_archive_retain_seconds=None,
        )
        request = StorageRequest(directory=directory, settings=settings, key_source=self.key_source)
        storage = self.backend.open(request)
        check_storage(storage, self.backend, None, is_member=True)
        with ExitStack() as on_failure:
            on_failure.callback(storage.abandon)
            if storage.group_log is None or storage.group_snapshots is None:
                raise self._unfit("does not support --backup-url")
            yield storage
            storage.close()
            on_failure.pop_all()

    def _unfit(self, reason: str) -> SettingsError:
        return SettingsError(
            f"--storage-backend {self.backend.name} {reason}, so it cannot take a restore; choose "
            "`wal`, or another backend that supports clusters"
        )

    def _occupied(self, remedy: str) -> RestoreTargetError:
        return RestoreTargetError(
            f"--storage-backend {self.backend.name} already holds data outside of the target, "
            "which a restore does not overwrite, even with --force",
            path=self._path,
            remedy=remedy,
        )


def _move_contents(source: Path, target: Path) -> None:
    """Move all files durably, also into a volume below the target; can be repeated."""
    vfs = RealVfs()
    for path in list(source.iterdir()) if source.exists() else ():
        moved = target / path.name
        if path.is_dir() and not path.is_symlink():
            vfs.make_directory(moved)
            _move_contents(path, moved)
        else:
            shutil.move(path, moved)
            if moved.is_file():
                with closing(vfs.open(moved)) as file:
                    file.sync()
    vfs.sync_directory(target)
