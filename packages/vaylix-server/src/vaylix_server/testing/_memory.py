"""A server inside of a test, and a low-level protocol client.

    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask(Get(b"missing")) == NotFound()

For authors of plugins as well as for the tests of this package.
"""

from __future__ import annotations

import asyncio
import io
from collections import deque
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, cast

from vaylix_protocol import (
    NO_METADATA,
    Auth,
    Command,
    Connection,
    ConnectionSettings,
    Metadata,
    Ok,
    Reply,
    Response,
    Role,
    ServerHello,
)
from vaylix_server.app.server import Server, compose
from vaylix_server.builtin.transport_memory import MemoryListener
from vaylix_server.settings import Settings
from vaylix_server.telemetry.event_log import EventLog

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from pathlib import Path


class WireClient(asyncio.Protocol):
    """A test client on one connection, which speaks the server's own protocol, VTP2.

    It numbers its requests from 1, and queues the replies for `receive`. A connection begins with a
    handshake, in which each side sends a *hello* message. The server's is kept in `hello`.
    """

    def __init__(self, settings: ConnectionSettings | None = None) -> None:
        self.connection = Connection(Role.CLIENT, settings or ConnectionSettings())
        self.transport: asyncio.Transport | None = None
        self.hello: ServerHello | None = None
        self.closed = asyncio.Event()
        self.received_bytes = 0
        self._sent = 0
        self._replies: deque[Reply] = deque()
        self._has_input = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport, and send nothing: the test starts the handshake with `say_hello`."""
        # The transports of uvloop have the interface, but not the base class.
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Decode the server's bytes, and queue the replies for `receive`."""
        self.received_bytes += len(data)
        events = self.connection.receive_data(data)
        while self.connection.has_more:
            events += self.connection.receive_data(b"")
        for event in events:
            if isinstance(event, Response):
                self._replies.append(event.reply)
            elif isinstance(event, ServerHello):
                self.hello = event
            elif not self.connection.is_rejected:
                raise AssertionError(f"unexpected {event}")  # It is the server's fault.
        self._has_input.set()

    def connection_lost(self, exc: Exception | None) -> None:
        """Wake the callers that wait for an answer, which will not come."""
        del exc
        self.closed.set()
        self._has_input.set()

    def send_bytes(self, data: bytes) -> None:
        """Send raw bytes."""
        assert self.transport is not None
        self.transport.write(data)

    async def say_hello(self) -> ServerHello:
        """Send the client's hello, then wait for the server's hello and return it."""
        self.send_bytes(self.connection.hello())
        while self.hello is None:
            await self._wait()
        return self.hello

    def send(self, command: Command, metadata: Metadata = NO_METADATA) -> None:
        """Send one request without waiting for its reply, which `receive` returns."""
        self._sent += 1
        request_id = self._sent.to_bytes(16, "big")
        self.send_bytes(self.connection.send_request(request_id, command, metadata))

    async def receive(self) -> Reply:
        """Return the next reply; raises ConnectionError when the server has closed instead."""
        while not self._replies:
            await self._wait()
        return self._replies.popleft()

    async def ask(self, command: Command, metadata: Metadata = NO_METADATA) -> Reply:
        """Send one request and return its reply."""
        self.send(command, metadata)
        return await self.receive()

    async def ask_all(self, commands: Sequence[Command]) -> list[Reply]:
        """Pipeline the requests and return all replies."""
        for command in commands:
            self.send(command)
        return [await self.receive() for _ in commands]

    def close(self) -> None:
        """Close the connection."""
        if self.transport is not None:
            self.transport.close()

    async def _wait(self) -> None:
        if self.closed.is_set():
            raise ConnectionError("the server has closed the connection")
        self._has_input.clear()
        await self._has_input.wait()


@dataclass(slots=True)
class MemoryServer:
    """A running server whose clients are in the same process."""

    server: Server
    settings: Settings
    output: io.StringIO

    def connect(self, settings: ConnectionSettings | None = None) -> WireClient:
        """Connect a client without sending anything."""
        listener = self.server.listener
        assert isinstance(listener, MemoryListener)
        client = WireClient(settings)
        listener.connect(lambda: client)
        return client

    def open_stream(self, protocol: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the listener of a plugin's protocol, such as `resp`; return the streams.

        `Settings.listen` must name the protocol. The host and port given there are ignored, since
        the connection is in memory.
        """
        listener = self.server.listener_of(protocol)
        assert isinstance(listener, MemoryListener)
        reader = asyncio.StreamReader()
        stream = asyncio.StreamReaderProtocol(reader)
        transport = listener.connect(lambda: stream)
        return reader, asyncio.StreamWriter(transport, stream, reader, asyncio.get_running_loop())

    async def handshake(self, settings: ConnectionSettings | None = None) -> WireClient:
        """Connect a client and perform the handshake."""
        client = self.connect(settings)
        await client.say_hello()
        return client

    async def login(self, user: str | None = None, password: str | None = None) -> WireClient:
        """Connect a client and authenticate it, as the administrator by default."""
        client = await self.handshake()
        reply = await client.ask(
            Auth(user or self.settings.user, password or self.settings.password)
        )
        assert reply == Ok(), reply
        return client


@asynccontextmanager
async def serve_in_memory(
    directory: Path,
    settings: Settings | None = None,
    *,
    extra_plugins: Sequence[object] = (),
) -> AsyncIterator[MemoryServer]:
    """Run a server that clients reach within this process, and yield it as a `MemoryServer`.

    Only the connections are in memory: the data directory is `directory / "data"`. The server's log
    lines go to `MemoryServer.output`.
    """
    settings = replace(settings or Settings(), transport="memory", data_dir=directory / "data")
    output = io.StringIO()
    server = compose(settings, extra_plugins=extra_plugins, log=EventLog(output))
    async with server:
        yield MemoryServer(server, settings, output)
