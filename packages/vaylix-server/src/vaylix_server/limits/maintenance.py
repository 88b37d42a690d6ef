"""Maintenance mode: reads and inspection go on, writes are refused, also after a restart."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_storage import RealVfs, replace_file_durably

if TYPE_CHECKING:
    from pathlib import Path


__all__ = ["Maintenance"]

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
        self._lock = asyncio.Lock()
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
        async with self._lock:
            if self.is_on:
                return self.refuse()
            text = _FIRST_LINE + (f"{_REASON}{reason}\n" if reason else "")
            problem = await self._change_file(text)
            if problem is None:
                self.is_on, self.reason = True, reason
            return problem

    async def end(self) -> ErrorReply | None:
        """Accept writes again; return an error if that is not possible."""
        async with self._lock:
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
