"""Maintenance mode: reads and inspection go on, writes are refused, also after a restart.

It has two independent scopes. That of the node is a file in its directory, so another leader
accepts writes. That of the cluster is a log entry; see `state.maintenance`.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_server.limits.maintenance_errors import cluster_refusal, node_refusal
from vaylix_storage import RealVfs, replace_file_durably

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


_FILE_NAME: Final = "maintenance.mode"
# Maintenance is on while the file exists, whatever it contains. Version 0.9 writes the first line.
_FIRST_LINE: Final = "maintenance=on\n"
_REASON: Final = "reason="


class Maintenance:
    """Whether this node refuses writes, and why."""

    def __init__(self, directory: Path | None) -> None:
        """Read the state from the data directory; None if the server keeps nothing on disk."""
        self.path = None if directory is None else directory / _FILE_NAME
        # Whether writes are refused, in either scope; an attribute, since each write reads it.
        self.is_on = False
        # None while that scope is off.
        self.node_reason: str | None = None
        self.cluster_reason: str | None = None
        # Whether the node leads since an election during its maintenance, other than by PROMOTE.
        self.was_elected = False
        # The reasons of the commands that are about to log cluster maintenance.
        self._announced: list[str] = []
        # One change at a time, so that the file and `node_reason` agree.
        self._lock = asyncio.Lock()
        if self.path is not None:
            # Not `exists`, which from Python 3.14 on is false for a file that cannot be reached.
            with suppress(FileNotFoundError):
                text = self.path.read_text(encoding="utf-8", errors="replace")
                self.node_reason = text.partition(_REASON)[2].removesuffix("\n")
        self._update()

    @property
    def scope(self) -> str:
        """The scopes that are on, separated by a comma: "node", "cluster", both or none."""
        reasons = (("node", self.node_reason), ("cluster", self.cluster_reason))
        return ",".join(name for name, reason in reasons if reason is not None)

    def refuse(self) -> ErrorReply:
        """Return the error for a request that maintenance does not allow."""
        if self.node_reason is not None:
            return node_refusal(self.node_reason)
        reason = self.cluster_reason
        return cluster_refusal(self._announced[0] if reason is None else reason)

    async def begin(self, reason: str) -> ErrorReply | None:
        """Refuse writes on this node from now on; return an error if that is not possible."""
        async with self._lock:
            if self.node_reason is not None:
                return self.refuse()
            text = _FIRST_LINE + (f"{_REASON}{reason}\n" if reason else "")
            problem = await self._change_file(text)
            if problem is None:
                self.node_reason = reason
                self._update()
            return problem

    async def end(self) -> ErrorReply | None:
        """End the maintenance of this node; return an error if that is not possible."""
        async with self._lock:
            problem = await self._change_file(None)
            if problem is None:
                self.node_reason, self.was_elected = None, False
                self._update()
            return problem

    def set_cluster_reason(self, reason: str | None) -> None:
        """Take over what the applied log says of cluster maintenance."""
        self.cluster_reason = reason
        self._update()

    @contextmanager
    def announcing(self, reason: str) -> Iterator[None]:
        """Refuse new writes while earlier ones end and cluster maintenance is logged."""
        self._announced.append(reason)
        self._update()
        try:
            yield
        finally:
            self._announced.remove(reason)
            self._update()

    def _update(self) -> None:
        self.is_on = bool(self.scope or self._announced)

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
