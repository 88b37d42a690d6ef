"""Maintenance mode: reads and inspection go on, writes are refused, also after a restart."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply, Reply, Request, error_reply
from vaylix_server.commands.actions import Action, Handler, Start
from vaylix_storage import RealVfs, replace_file_durably

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_server.commands.caller import Caller

__all__ = ["MAINTENANCE_HANDLERS", "Maintenance"]

_FILE_NAME: Final = "maintenance.mode"
# Maintenance is on while the file exists, whatever it contains. Version 0.9 writes the first line.
_FIRST_LINE: Final = "maintenance=on\n"
_REASON: Final = "reason="


class Maintenance:
    """Whether writes are refused, and why. A file keeps both for the next start."""

    def __init__(self, directory: Path | None) -> None:
        """Read the state from the data directory; None if the server keeps nothing on disk."""
        self.path = None if directory is None else directory / _FILE_NAME
        self.is_on = False
        self.reason = ""
        # One change at a time, so that the file and `is_on` agree.
        self._turn = asyncio.Lock()
        if self.path is not None:
            # Not `exists`, which from Python 3.14 on is false for a file that cannot be reached.
            with suppress(FileNotFoundError):
                text = self.path.read_text(encoding="utf-8", errors="replace")
                self.is_on = True
                self.reason = text.partition(_REASON)[2].removesuffix("\n")

    def refuse(self) -> ErrorReply:
        """Return the error for a request that maintenance does not allow."""
        code = ErrorCode.MAINTENANCE_MODE
        why = f": {self.reason}" if self.reason else ""
        return ErrorReply(code.code, code.title, error_reply(code).message + why)

    async def begin(self, reason: str) -> ErrorReply | None:
        """Refuse writes from now on; return an error if that is not possible."""
        async with self._turn:
            if self.is_on:
                return self.refuse()
            text = _FIRST_LINE + (f"{_REASON}{reason}\n" if reason else "")
            problem = await self._change_file(text)
            if problem is None:
                self.is_on, self.reason = True, reason
            return problem

    async def end(self) -> ErrorReply | None:
        """Accept writes again; return an error if that is not possible."""
        async with self._turn:
            problem = await self._change_file(None)
            if problem is None:
                self.is_on, self.reason = False, ""
            return problem

    async def _change_file(self, text: str | None) -> ErrorReply | None:
        path, vfs = self.path, RealVfs()
        if path is None:
            return None

        def change() -> None:
            if text is not None:
                replace_file_durably(vfs, path, text.encode())
            elif vfs.exists(path):
                vfs.unlink(path)
                vfs.sync_directory(path.parent)

        try:
            await asyncio.get_running_loop().run_in_executor(None, change)
        except OSError as error:
            return error_reply(ErrorCode.SERVER_IO_FAILED, err=error)
        return None


def _on(caller: Caller, request: Request) -> Action:
    """Refuse writes, and answer once all earlier ones are settled."""
    services = caller.services
    reason = request.command.reason if isinstance(request.command, vtp.MaintenanceOnFor) else ""

    async def begin() -> Reply:
        problem = await services.maintenance.begin(reason)
        if problem is not None:
            return problem
        why = f": {reason}" if reason else ""
        services.log.warning("server.maintenance", f"{caller.actor} turned maintenance on{why}")
        await services.slow_commands.settle()
        return vtp.Ok()

    return Start(lambda answer: services.slow_commands.start(begin(), answer))


def _off(caller: Caller, _request: Request) -> Action:
    services = caller.services

    async def end() -> Reply:
        problem = await services.maintenance.end()
        if problem is not None:
            return problem
        services.log.info("server.maintenance", f"{caller.actor} turned maintenance off")
        return vtp.Ok()

    return Start(lambda answer: services.slow_commands.start(end(), answer))


def _status(caller: Caller, _request: Request) -> Action:
    maintenance = caller.services.maintenance
    path = "none" if maintenance.path is None else str(maintenance.path)
    pairs = [(b"enabled", b"true" if maintenance.is_on else b"false"), (b"path", path.encode())]
    if maintenance.reason:
        pairs.append((b"reason", maintenance.reason.encode()))
    return vtp.Entries(tuple(pairs))


MAINTENANCE_HANDLERS: Final[dict[type[vtp.Command], Handler]] = {
    vtp.MaintenanceOn: _on,
    vtp.MaintenanceOnFor: _on,
    vtp.MaintenanceOff: _off,
    vtp.MaintenanceStatus: _status,
}
