"""The local socket: for clients on the same machine, whose user the kernel names.

Root, and the user that the server runs as, can read its memory and its files, so they need no
password. Where the storage key lies outside the data directory, the reader of that directory does
not own the data: then the socket only reports health, unless the operator has asked for the socket.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from vaylix_node.internal.system.listening import BACKLOG, close_server
from vaylix_server.access import Rights
from vaylix_server.commands.caller import Caller
from vaylix_server.connections.session import Session
from vaylix_server.system.platform import HAS_PEER_UID, peer_uid

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.commands.services import Services
    from vaylix_server.connections.registry import SessionRegistry


SOCKET_NAME: Final = "server.sock"


async def open_local_socket(
    services: Services, registry: SessionRegistry, *, has_directory: bool
) -> LocalSocket | None:
    """Open the socket that the settings ask for; if that fails, log it and return None.

    `has_directory` says whether this server, and no other, uses the data directory.
    """
    settings = services.settings
    if settings.local_socket == "off" or (settings.local_socket is None and not has_directory):
        return None
    if not HAS_PEER_UID:
        services.log.warning(
            "server.startup", "no local socket: this system cannot identify its users; use TCP"
        )
        return None
    path = Path(settings.local_socket or settings.data_dir / SOCKET_NAME)
    # Whether a client of the socket may do more than ask for health.
    opens_data = settings.local_socket is not None or settings.has_key_in_data_dir
    rights = Rights.everything() if opens_data else Rights(())

    def make_session(uid: int) -> asyncio.Protocol:
        caller = Caller(services)
        # A login here would get around the certificates of clients.
        caller.login.may_log_in = opens_data
        if uid in {0, os.geteuid()}:
            caller.login.authenticate_local(f"local:{uid}", rights)
        # It has the interface, but not the base class.
        return cast("asyncio.Protocol", Session(caller, registry))

    try:
        if settings.local_socket is None and path.is_socket():  # noqa: ASYNC240 - once
            # The directory is locked, so it is abandoned. One that root has left cannot be probed.
            path.unlink()  # noqa: ASYNC240
        local = await LocalSocket.open(path, make_session)
    except OSError as error:
        services.log.warning(
            "server.startup",
            f"no local socket at {path}: {error}; choose another path with --local-socket",
        )
        return None
    if not opens_data:
        services.log.info(
            "server.startup",
            f"{path} only reports health, since the storage key is not in the data directory; "
            f"with --local-socket {path} it gives all rights",
        )
    return local


class LocalSocket:
    """A socket in the file system, with the interface of `Listener`."""

    def __init__(self, path: Path, server: asyncio.Server) -> None:
        self._path = path
        self._inode = path.stat().st_ino
        self._server = server
        self.address = str(path)

    @classmethod
    async def open(cls, path: Path, make_session: Callable[[int], asyncio.Protocol]) -> LocalSocket:
        """Accept clients at `path`; `make_session` gets the user id of each.

        Only the user of this process, and root, can connect. The file that a killed server has left
        is replaced. Raises OSError.
        """
        server = await asyncio.get_running_loop().create_unix_server(
            lambda: _PeerCredentials(make_session), sock=_bind(path), backlog=BACKLOG
        )
        return cls(path, server)

    async def start_accepting(self) -> None:
        """Do nothing: clients are accepted from the beginning."""

    def stop_accepting(self) -> None:
        """Accept no further client, and remove the file unless another server has replaced it."""
        close_server(self._server)
        with suppress(OSError):
            if self._path.stat().st_ino == self._inode:
                self._path.unlink()

    async def wait_closed(self) -> None:
        """Return when the socket is closed."""
        await self._server.wait_closed()


class _PeerCredentials(asyncio.Protocol):
    """Asks the kernel for the user of a new connection, and hands it over to a session."""

    def __init__(self, make_session: Callable[[int], asyncio.Protocol]) -> None:
        self._make_session = make_session

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        try:
            uid = peer_uid(transport.get_extra_info("socket"))
        except OSError:
            transport.close()
            return
        session = self._make_session(uid)
        cast("asyncio.Transport", transport).set_protocol(session)
        session.connection_made(transport)


def _bind(path: Path) -> socket.socket:
    """Return a socket at a path where there is none, or only an abandoned one."""
    bound = socket.socket(socket.AF_UNIX)
    try:
        if _is_abandoned(path):
            path.unlink()
        bound.bind(str(path))
        # No client can connect before it listens.
        path.chmod(0o600)
    except OSError:
        bound.close()
        raise
    return bound


def _is_abandoned(path: Path) -> bool:
    """Return whether there is a socket on which no server listens."""
    with suppress(FileNotFoundError), socket.socket(socket.AF_UNIX) as probe:
        # It would wait for a server that is too busy to accept.
        probe.settimeout(0)
        is_socket = stat.S_ISSOCK(path.lstat().st_mode)
        return is_socket and probe.connect_ex(str(path)) == errno.ECONNREFUSED
    return False
