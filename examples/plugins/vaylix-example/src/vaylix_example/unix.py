"""Transport `unix`: `--bind` is the path of a socket, which every user of the machine can reach.

They log in as over TCP. The server's own local socket is for root and its own user only.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from pathlib import Path

from vaylix_server import hookimpl
from vaylix_server.interfaces import Listener, SessionFactory, Transport

# With asyncio's default of 100, a burst of clients fails while the server is busy.
_BACKLOG = 4096


class UnixListener:
    """A Unix domain socket; see `vaylix_server.interfaces.Listener`."""

    def __init__(self, path: str, server: asyncio.Server) -> None:
        self.address = path
        self._server = server

    async def start_accepting(self) -> None:
        """Accept clients."""
        await self._server.start_serving()

    def stop_accepting(self) -> None:
        """Accept no further client; open connections stay."""
        self._server.close()
        Path(self.address).unlink(missing_ok=True)

    async def wait_closed(self) -> None:
        """Return when the socket is closed."""
        await self._server.wait_closed()


async def listen(host: str, port: int, session_factory: SessionFactory) -> Listener:
    """Bind to the path `host`, but accept no client yet. A socket has no port."""
    del port
    bound = _bind(Path(host))
    loop = asyncio.get_running_loop()
    server = await loop.create_unix_server(
        session_factory, sock=bound, backlog=_BACKLOG, start_serving=False
    )
    return UnixListener(host, server)


def _bind(path: Path) -> socket.socket:
    """Raise `OSError` if another server has the path; asyncio would replace its socket."""
    if path.is_socket():
        with socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)  # noqa: FBT003
            if probe.connect_ex(str(path)) == errno.ECONNREFUSED:
                # A killed server has left the file.
                path.unlink()
    bound = socket.socket(socket.AF_UNIX)
    try:
        bound.bind(str(path))
        path.chmod(0o666)  # For all users; they log in.
        # Without this, the socket would look abandoned while the server loads its data.
        bound.listen(_BACKLOG)
    except OSError:
        bound.close()
        raise
    return bound


@hookimpl
def vaylix_transports() -> list[Transport]:
    """Register the transport."""
    return [Transport(name="unix", listen=listen)]
