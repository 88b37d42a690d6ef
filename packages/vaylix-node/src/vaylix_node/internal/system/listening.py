"""Opens and closes listening sockets."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable


# How many connections the kernel may finish before the loop picks them up. After a failover all
# clients come at once. One that does not fit waits a second over TCP, and fails on a Unix socket.
BACKLOG: Final = 4096


def bind_dual_stack(port: int) -> socket.socket:
    """Return a socket for IPv6 and IPv4; event loops make one for IPv6 only."""
    bound = socket.socket(socket.AF_INET6)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound.settimeout(0)
        bound.bind(("::", port))
    except OSError:
        bound.close()
        raise
    return bound


async def open_server(
    create: Callable[..., Awaitable[asyncio.Server]], host: str, port: int
) -> asyncio.Server:
    """Call `create` like `loop.create_server`; the host `::` includes IPv4 if that port is free."""
    if host == "::":
        # A proxy may hold the port for IPv4. Any other error occurs again below.
        with suppress(OSError):
            return await create(sock=bind_dual_stack(port))
    return await create(host, port)


def close_server(server: asyncio.Server) -> None:
    """Accept nothing more; `server.wait_closed` returns once it is closed.

    The stock event loop makes the transport one iteration after the accept, and drops the socket
    unclosed if the server was closed in between.
    """
    loop = server.get_loop()
    if not isinstance(loop, asyncio.SelectorEventLoop) or not server.is_serving():
        server.close()
        return
    for listening in server.sockets:
        loop.remove_reader(listening.fileno())
    loop.call_soon(server.close)
