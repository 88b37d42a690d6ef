"""What lies on the disk of the server: records of the audit log, and backups."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_audit import encode_record, read_records
from vaylix_audit.errors import AuditError
from vaylix_protocol import ErrorCode, Reply, Request, error_reply
from vaylix_server.commands.actions import Action, Handler, Start
from vaylix_storage import RealVfs
from vaylix_storage.logical_backup import StoredBackup, list_backups

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_server.commands.caller import Caller

__all__ = ["FILE_HANDLERS"]

_RECORDS: Final = 20
_RECORDS_MAX: Final = 1000
# Half of the largest frame: what else a reply holds fits beside it.
_LISTED_BYTES_MAX: Final = vtp.FRAME_BYTES_MAX // 2


def _show_audit(caller: Caller, request: Request) -> Action:
    command, services = request.command, caller.services
    assert isinstance(command, vtp.ShowAudit)
    audit = services.audit
    if audit is None:
        return error_reply(ErrorCode.UNSUPPORTED_COMMAND)
    count = min(_RECORDS if command.count is None else command.count, _RECORDS_MAX)

    async def read() -> Reply:
        try:
            records = await asyncio.to_thread(
                read_records, audit.path, after=command.after, count=count
            )
        except AuditError as error:
            return error_reply(ErrorCode.SERVER_IO_FAILED, err=error.what)
        return _entries(
            (b"%d" % record.sequence, encode_record(record).rstrip(b"\n")) for record in records
        )

    return Start(lambda answer: services.slow_commands.start(read(), answer))


def _show_backups(caller: Caller, _request: Request) -> Action:
    services = caller.services
    directory = services.settings.backup_directory

    async def read() -> Reply:
        try:
            backups = await asyncio.to_thread(list_backups, directory, RealVfs())
        except OSError as error:
            return error_reply(ErrorCode.SERVER_IO_FAILED, err=str(error))
        return _entries((backup.name.encode(), _described(backup)) for backup in backups)

    return Start(lambda answer: services.slow_commands.start(read(), answer))


def _described(backup: StoredBackup) -> bytes:
    """Return size, time and number of entries, as far as the sidecar tells them."""
    sidecar = backup.sidecar
    if sidecar is None:
        return b"bytes=%d manifest=missing" % backup.size_bytes
    fits = "fits" if backup.fits else "differs"
    return (
        f"bytes={backup.size_bytes} created_at_ms={sidecar.created_at_ms} "
        f"entries={sidecar.entry_count} manifest={fits}"
    ).encode()


def _entries(pairs: Iterable[tuple[bytes, bytes]]) -> vtp.Entries:
    """Return as many pairs as a reply can carry."""
    listed: list[tuple[bytes, bytes]] = []
    listed_bytes = 0
    for name, text in pairs:
        listed_bytes += len(name) + len(text)
        if listed_bytes > _LISTED_BYTES_MAX:
            break
        listed.append((name, text))
    return vtp.Entries(tuple(listed))


FILE_HANDLERS: Final[dict[type[vtp.Command], Handler]] = {
    vtp.ShowAudit: _show_audit,
    vtp.ShowBackups: _show_backups,
}
