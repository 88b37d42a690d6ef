"""Snapshots, backups and restores, which run as tasks beside the requests."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final, get_args

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, Reply, Request, error_reply
from vaylix_server.commands.actions import Action, Start
from vaylix_server.commands.handlers import engine
from vaylix_server.commands.handlers.listing import bounded_entries
from vaylix_server.commands.spec import (
    Handler,
    Records,
    ServerCommand,
    unlogged,
)
from vaylix_server.snapshots.backups import Backups
from vaylix_storage import RealVfs
from vaylix_storage.commands import RestoreCommand
from vaylix_storage.logical_backup import StoredBackup, list_backups
from vaylix_storage.operations import OPERATIONS

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from vaylix_server.access import Principal
    from vaylix_server.commands.caller import Caller

    _Work = Callable[[Backups, vtp.Command, Principal], Coroutine[None, None, Reply]]


_RESTORE: Final = [OPERATIONS[kind] for kind in get_args(RestoreCommand)]


def _as_task(work: _Work, *, writes: bool = False) -> Handler:
    """Return the handler of a command that takes longer than a turn of the loop."""

    def handle(caller: Caller, request: Request) -> Action:
        command, principal = request.command, caller.principal
        assert not isinstance(command, vtp.InvalidPayload)
        tasks, backups = caller.services.tasks, caller.services.backups
        return Start(
            lambda answer: tasks.start(work(backups, command, principal), answer, writes=writes)
        )

    return handle


def _at_leader(work: _Work) -> Handler:
    """Return the handler of a command that reads the whole state."""
    handle = _as_task(work)

    def handle_at_leader(caller: Caller, request: Request) -> Action:
        return caller.path.role_refusal() or handle(caller, request)

    return handle_at_leader


def _save(caller: Caller, _request: Request) -> Action:
    services = caller.services

    async def save() -> Reply:
        await services.direct_path.wait_applied()
        await services.snapshotter.take()
        return vtp.Ok()

    return Start(lambda answer: services.tasks.start(save(), answer))


def _show_backups(caller: Caller, _request: Request) -> Action:
    services = caller.services
    directory = services.settings.backup_directory

    async def read() -> Reply:
        try:
            backups = await asyncio.to_thread(list_backups, directory, RealVfs())
        except OSError as error:
            return error_reply(ErrorCode.SERVER_IO_FAILED, err=str(error))
        return bounded_entries((backup.name.encode(), _described(backup)) for backup in backups)

    return Start(lambda answer: services.tasks.start(read(), answer))


def _described(backup: StoredBackup) -> bytes:
    """Return size, time and number of entries, as far as the sidecar has them."""
    sidecar = backup.sidecar
    if sidecar is None:
        return b"bytes=%d manifest=missing" % backup.size_bytes
    fits = "fits" if backup.fits else "differs"
    return (
        f"bytes={backup.size_bytes} created_at_ms={sidecar.created_at_ms} "
        f"entries={sidecar.entry_count} manifest={fits}"
    ).encode()


def _reading(handle: Handler, *values: str) -> ServerCommand:
    """Return the record of a command that reads all keys or a dump, and changes none."""
    record = unlogged(handle, values=values, in_maintenance=True)
    return replace(record, handle_with_engine=engine.refuse_backup)


def _restore(source: str) -> ServerCommand:
    """Return the record of a restore from the dump or the path in the field `source`."""
    return ServerCommand(
        handle=_as_task(Backups.restore, writes=True),
        handle_with_engine=engine.refuse_backup,
        names=(),
        values=[source],
        in_maintenance=False,
        grows=any(operation.grows for operation in _RESTORE),
        since=max(operation.since for operation in _RESTORE),
    )


_SAVE: Final = replace(
    unlogged(_save, in_maintenance=True),
    handle_with_engine=engine.refuse_save,
)
_VERIFY: Final = _as_task(Backups.verify)
_CHECK: Final = _as_task(Backups.check)

COMMANDS: Final[Records] = {
    vtp.Save: _SAVE,
    vtp.Snapshot: _SAVE,
    vtp.Backup: _reading(_at_leader(Backups.backup)),
    vtp.BackupTo: _reading(_at_leader(Backups.backup_to), "path"),
    vtp.BackupVerify: _reading(_VERIFY, "dump"),
    vtp.BackupVerifyFrom: _reading(_VERIFY, "path"),
    vtp.RestoreCheck: _reading(_CHECK, "dump"),
    vtp.RestoreCheckFrom: _reading(_CHECK, "path"),
    vtp.Restore: _restore("dump"),
    vtp.RestoreFrom: _restore("path"),
    vtp.ShowBackups: unlogged(_show_backups, in_maintenance=True),
}
