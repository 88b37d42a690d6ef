"""Opens a storage backend for one process at a time.

The `open` of a plugin may repair or compact its log, which would destroy the writes of a running
server. So the server holds a lock file. That is neither `LOCK` nor the directory, since the backend
may lock these itself, as `wal` does.

Servers with separate audit logs may share a directory in which the backend keeps nothing.
Such a directory may also be read-only, as a mounted secret with the audit key is.
"""

from __future__ import annotations

import errno
import fcntl
from typing import TYPE_CHECKING, Final

from vaylix_server.app.backend_marker import (
    plugin_backends,
    refuse_other_backend,
    refuse_plugin_directory,
)
from vaylix_server.audit.opening import LOG_NAME
from vaylix_server.errors import StartupError, refusal
from vaylix_storage import RealVfs
from vaylix_storage.errors import DirectoryLockedError, ForeignFormatError, MigrationRequiredError
from vaylix_storage.offline.internal import SERVER_LOCK_NAME, VOLUME_SNAPSHOT_NAMES

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import ExitStack
    from pathlib import Path

    from vaylix_server.interfaces import StorageBackend, StorageRequest
    from vaylix_storage.backend import Storage

# How the names of the server's own files begin. Any other file may belong to the backend.
_OWN_PREFIXES: Final = (
    *("audit", "backups", "lost+found", "maintenance.mode", "storage-backend"),
    *(SERVER_LOCK_NAME, "server.sock", *VOLUME_SNAPSHOT_NAMES),
    # Kubernetes keeps the versions of a mounted secret under such names.
    "..",
)
_HELD_OR_READ_ONLY: Final = (errno.EAGAIN, errno.EACCES, errno.EROFS)


def open_backend(backend: StorageBackend, request: StorageRequest, locks: ExitStack) -> Storage:
    """Open the storage; raises `StartupError`. Close `locks` after the storage."""
    if backend.name == "wal":
        refuse_plugin_directory(request.directory, "--storage-backend wal")
    if backend.name == "wal" or not backend.is_durable:
        return backend.open(request)
    if _has_files(request.directory):
        locks.callback(_lock(request))
        return _open(backend, request)
    # No server runs here, and a backend may recognize its first start by the untouched directory.
    storage = _open(backend, request)
    try:
        locks.callback(_lock(request))
    except StartupError:
        storage.abandon()
        raise
    return storage


def _has_files(directory: Path) -> bool:
    try:
        return directory.exists() and any(directory.iterdir())
    except OSError as error:
        raise refusal(error) from error


def _lock(request: StorageRequest) -> Callable[[], None]:
    directory, vfs = request.directory, RealVfs()
    try:
        vfs.make_directory(directory)
        return vfs.hold_lock_file(directory / SERVER_LOCK_NAME)
    except OSError as error:
        audit_log = request.settings.audit_log_path or directory / LOG_NAME
        if error.errno in _HELD_OR_READ_ONLY and _may_share(directory, audit_log):
            return lambda: None
        if not isinstance(error, BlockingIOError):
            raise refusal(error) from error
        in_use = DirectoryLockedError(
            "another server has this data directory open",
            path=directory,
            remedy="stop that server, or choose another --data-dir",
        )
        raise refusal(in_use) from error


def _may_share(directory: Path, audit_log: Path) -> bool:
    """Return whether the directory has no file of a backend, and no server uses this audit log."""
    try:
        if not all(path.name.startswith(_OWN_PREFIXES) for path in directory.iterdir()):
            return False
        if audit_log.exists():
            with audit_log.open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def _open(backend: StorageBackend, request: StorageRequest) -> Storage:
    """Open the durable backend of a plugin, unless the directory is that of another backend."""
    try:
        storage = backend.open(request)
    except StartupError as error:
        is_foreign = error.code in {ForeignFormatError.code, MigrationRequiredError.code}
        if is_foreign and backend.name not in plugin_backends(request.directory):
            refuse_plugin_directory(request.directory, f"--storage-backend {backend.name}")
        raise
    try:
        refuse_other_backend(request.directory, backend.name, storage)
    except StartupError:
        storage.abandon()
        raise
    return storage
