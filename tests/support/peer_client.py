"""Dials a server on loopback as a peer would, with a hello and a key that the test chooses."""

from __future__ import annotations

import asyncio

import vaylix_protocol as vtp
from vaylix_node.internal.network.stream import PeerStream
from vaylix_node.internal.network.wire import StreamError
from vaylix_server.testing import WireClient


class PeerClient(asyncio.Protocol):
    """The dialing end of a stream, which sends nothing after the handshake."""

    def __init__(self, hello, key: bytes, transport) -> None:
        self._stream = PeerStream(hello, lambda _: key, dials=True)
        self.transport = transport
        self.outcome = asyncio.get_running_loop().create_future()
        self.closed = asyncio.Event()
        transport.set_protocol(self)
        self.data_received(b"")

    def data_received(self, data: bytes) -> None:
        try:
            self._stream.receive(data)
        except StreamError as error:
            self._end(error)
            self.transport.close()
            return
        self.transport.write(self._stream.to_send)
        self._stream.to_send = b""
        if self._stream.is_authenticated:
            self._end(None)

    def connection_lost(self, _error) -> None:
        self._end(StreamError("the connection was closed"))
        self.closed.set()

    def _end(self, error: StreamError | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(error)


async def dial_as(hello, key: bytes, port: int, source: str = "127.0.0.1") -> PeerClient:
    """Return an authenticated stream; raises `StreamError` with the refusal."""
    transport, client = await asyncio.get_running_loop().create_connection(
        WireClient, "127.0.0.1", port, local_addr=(source, 0)
    )
    await client.say_hello()
    assert await client.ask(vtp.OpenPeerStream()) == vtp.Ok()
    peer = PeerClient(hello, key, transport)
    if (error := await peer.outcome) is not None:
        raise error
    return peer
