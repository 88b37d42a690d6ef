"""Transport `tcp`: plain TCP on the running event loop."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

from vaylix_node.internal.system.listening import BACKLOG, bind_dual_stack, close_server
from vaylix_server.connections.tls_stream import TlsStream
from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import Listener, SessionFactory, Transport
from vaylix_server.system.platform import is_listening, is_readable

# Connections that are accepted and no sessions yet. They take reserved file descriptors.
ACCEPTS_AHEAD_MAX = 24


class _Acceptor:
    """Accepts the connections that wait behind the one for which the loop has called it.

    uvloop accepts one connection in each turn. The turns of a busy server take milliseconds, so
    thousands of clients would wait for many seconds after a failover.
    """

    def __init__(self, session_factory: SessionFactory) -> None:
        self._session_factory = session_factory
        self._loop = asyncio.get_running_loop()
        self._is_scheduled = False
        self._tasks: set[asyncio.Task[None]] = set()
        self.server: asyncio.Server | None = None

    def __call__(self) -> asyncio.Protocol:
        protocol = self._session_factory()
        # Clients wait better in the kernel, where no other client evicts them.
        if not (self._is_scheduled or (isinstance(protocol, TlsStream) and protocol.has_backlog())):
            self._is_scheduled = True
            self._loop.call_soon(self._accept_waiting)
        return protocol

    def _accept_waiting(self) -> None:
        self._is_scheduled = False
        if self.server is None or not self.server.is_serving():
            return
        for bound in filter(is_readable, self.server.sockets):
            # It ends when none waits. The loop meets any other error itself, and handles it.
            with (
                suppress(OSError),
                socket.fromfd(bound.fileno(), bound.family, bound.type) as duplicate,
            ):
                duplicate.settimeout(0)
                for _ in range(ACCEPTS_AHEAD_MAX - len(self._tasks)):
                    task = self._loop.create_task(self._serve(duplicate.accept()[0]))
                    self._tasks.add(task)
                    task.add_done_callback(self._tasks.discard)

    async def _serve(self, accepted: socket.socket) -> None:
        if self.server is None or not self.server.is_serving():
            accepted.close()
            return
        try:
            await self._loop.connect_accepted_socket(self._session_factory, accepted)
        except OSError:
            accepted.close()


class TcpListener:
    """Bound sockets, whose connections wait in the kernel's backlog until accepted."""

    def __init__(self, server: asyncio.Server) -> None:
        self._server = server
        host, port = server.sockets[0].getsockname()[:2]
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def listen(self) -> None:
        """Start queueing connections; raises OSError if another process listens here."""
        for bound in self._server.sockets:
            # The sockets of event loops have no `listen`, but a duplicate descriptor has.
            with socket.fromfd(bound.fileno(), bound.family, bound.type) as duplicate:
                duplicate.listen(BACKLOG)

    async def start_accepting(self) -> None:
        """Accept clients; raises OSError when the loop cannot."""
        await self._server.start_serving()
        # uvloop silently closes a socket that cannot listen: it is then None, or has no descriptor.
        if not all(map(_is_listening, self._server.sockets)):
            raise OSError(f"the event loop does not listen on {self.address}")

    def stop_accepting(self) -> None:
        """Accept no further client, and refuse those that wait in the kernel."""
        close_server(self._server)

    async def wait_closed(self) -> None:
        """Return when the sockets are closed."""
        await self._server.wait_closed()


def _is_listening(bound: socket.socket | None) -> bool:
    return bound is not None and bound.fileno() >= 0 and is_listening(bound)


async def _listen(host: str, port: int, session_factory: SessionFactory) -> Listener:
    """Listen, but accept no client yet.

    Binding alone does not reserve the port: with SO_REUSEADDR, which a quick restart needs, a
    second server could bind it too.
    """
    loop = asyncio.get_running_loop()
    # Brackets are how the flag is written for IPv6; the socket calls want none.
    bare_host = host.removeprefix("[").removesuffix("]")
    acceptor = _Acceptor(session_factory)
    if bare_host == "::":
        server = await loop.create_server(
            acceptor, sock=bind_dual_stack(port), backlog=BACKLOG, start_serving=False
        )
    else:
        server = await loop.create_server(
            acceptor, bare_host, port, backlog=BACKLOG, start_serving=False
        )
    acceptor.server = server
    listener = TcpListener(server)
    try:
        listener.listen()
    except OSError:
        listener.stop_accepting()
        await listener.wait_closed()
        raise
    return listener


@hookimpl
def vaylix_transports() -> list[Transport]:
    """Register the transport."""
    return [Transport(name="tcp", listen=_listen)]
