"""Closing a listening socket without leaking the connections that it has just accepted."""

from __future__ import annotations

import asyncio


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
