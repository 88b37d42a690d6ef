"""Opens the audit log of a server as its settings say."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from vaylix_audit import AuditLog, HmacSigner, checkpoints_path
from vaylix_audit.errors import AuditError, FileSystemError
from vaylix_server.audit.key import KEY_NAME, signing_key
from vaylix_server.audit.outside_rotation import new_log_remedy, rotation_remedy
from vaylix_server.audit.trail import AuditTrail
from vaylix_server.errors import StartupError

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_server.settings import Settings
    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_server.telemetry.problems import Problems


LOG_NAME: Final = "audit.log"


def open_trail(
    settings: Settings, problems: Problems, log: EventLog, *, is_durable: bool
) -> AuditTrail | None:
    """Verify the audit log and open it for appending; None if the server persists nothing.

    Raises `StartupError` for a log that was changed or cannot be written, OSError.
    """
    if settings.audit_log_path is None and not is_durable:
        return None
    settings.data_dir.mkdir(parents=True, exist_ok=True)
    path = checked_log_path(settings)
    signer = HmacSigner(signing_key(settings.data_dir / KEY_NAME))
    try:
        trail = AuditTrail(
            partial(AuditLog.open, path, signer=signer),
            problems=problems,
            settings=settings,
        )
    except AuditError as error:
        what = error.what if error.path is None else f"{error.path}: {error.what}"
        remedy = error.remedy
        if remedy is None or isinstance(error, FileSystemError):
            remedy = "repair the disk, or choose another file with --audit-log-path"
        remedy = rotation_remedy(error, path) or remedy
        raise StartupError(error.code, error.name, what, remedy) from error
    for note in trail.notes:
        log.warning("server.audit", note)
    return trail


def checked_log_path(settings: Settings) -> Path:
    """Return the path of the audit log; raises `StartupError` if it or its key is unfit."""
    path = settings.audit_log_path or settings.data_dir / LOG_NAME
    key = settings.data_dir / KEY_NAME
    if path.is_dir():
        raise StartupError(
            "SRV-004",
            "Filesystem I/O Failure",
            f"the audit log {path} is a directory",
            f"name a file, as in --audit-log-path {path / LOG_NAME}",
        )
    with suppress(FileNotFoundError):
        signing_key(key, create=False)
        return path
    if (checkpoints := checkpoints_path(path)).is_file():
        raise StartupError(
            "SRV-028",
            "Audit Chain Verification Failure",
            f"{key} is missing; it is the key that signed {checkpoints}",
            f"copy it from the data directory that wrote this log; or {new_log_remedy(path)}",
        )
    return path
