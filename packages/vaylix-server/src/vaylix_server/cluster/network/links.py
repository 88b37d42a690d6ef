"""The dialing end: a link keeps one connection to a node, and dials again when that ends."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol, cast

import vaylix_protocol as vtp
from vaylix_server.cluster.network.wire import PEER_NAME, PeerStream, StreamError, encode_frame

if TYPE_CHECKING:
    from vaylix_server.cluster.network.handler import PeerHandler
    from vaylix_server.cluster.network.wire import Hello

__all__ = ["HANDSHAKE_TIMEOUT_SECONDS", "Dial", "Link", "LinkOwner"]

# What may wait on one link for the network. Above what the core has in flight to one follower.
LINK_BYTES_MAX: Final = 64 * 1024 * 1024
# Includes the time to connect.
HANDSHAKE_TIMEOUT_SECONDS: Final = 2.0
BACKOFF_SECONDS_MIN: Final = 0.05
BACKOFF_SECONDS_MAX: Final = 0.5
# Requests on a connection that is to become a stream: there is only one.
_REQUEST_ID: Final = bytes(16)

# Connects a protocol to an address; raises OSError.
Dial = Callable[[str, Callable[[], asyncio.Protocol]], Awaitable[object]]


class LinkOwner(Protocol):
    """What all links of a node share."""

    dial: Dial
    opened_count: int
    reconnect_count: int

    @property
    def handler(self) -> PeerHandler:
        """Who decides on handshakes."""

    def warn(self, line: str) -> None:
        """Log a warning."""


class Link:
    """Keeps one connection to a node, which it dials again and again."""

    def __init__(
        self, peers: LinkOwner, name: str, address: str, *, is_quiet: bool = False
    ) -> None:
        self._peers = peers
        self._is_quiet = is_quiet
        self._name = name
        self.address = address
        self._sender: _Sender | None = None
        self.last_reason = ""
        self._was_open = False
        self.task = asyncio.get_running_loop().create_task(self._maintain())

    def send(self, frame: bytes) -> bool:
        """Send a frame, or drop it and return False."""
        return self._sender is not None and self._sender.send(frame)

    def restart(self) -> None:
        """End the connection, so that a new one begins."""
        if self._sender is not None:
            self._sender.end("")

    def close(self) -> None:
        """End for good."""
        self.task.cancel()

    async def _maintain(self) -> None:
        backoff = BACKOFF_SECONDS_MIN
        while True:
            self._sender = sender = _Sender(self._peers, self._name)
            try:
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_SECONDS):
                    await self._peers.dial(self.address, partial(cast, "asyncio.Protocol", sender))
                    await sender.authenticated
                self.last_reason = ""
                backoff = BACKOFF_SECONDS_MIN
                self._peers.opened_count += 1
                self._peers.reconnect_count += self._was_open
                self._was_open = True
                await sender.closed
            except (OSError, TimeoutError) as error:
                self._log_failure("no answer" if isinstance(error, TimeoutError) else str(error))
            finally:
                self._sender = None
                sender.end("")
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, BACKOFF_SECONDS_MAX)

    def _log_failure(self, reason: str) -> None:
        """Log why a node cannot be reached, once for each reason; none if this node has hung up."""
        if not reason or reason == self.last_reason:
            return
        self.last_reason = reason
        if not self._is_quiet:
            self._peers.warn(f"no link to {self._name} at {self.address}: {reason}; trying again")


class _Sender:
    """The dialing end of a stream, with the interface of `asyncio.Protocol`."""

    def __init__(self, peers: LinkOwner, name: str) -> None:
        loop = asyncio.get_running_loop()
        self._peers = peers
        self._name = name
        self._transport: asyncio.Transport | None = None
        settings = vtp.ConnectionSettings(client_name=PEER_NAME, compression=vtp.Compression.NONE)
        self._vtp: vtp.Connection | None = vtp.Connection(vtp.Role.CLIENT, settings)
        self._stream = PeerStream(peers.handler.hello(), self._authorize, dials=True)
        self.is_ready = False
        # Done once the other node is authenticated, or with the reason why not.
        self.authenticated: asyncio.Future[None] = loop.create_future()
        self.closed: asyncio.Future[None] = loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Say hello, as a client does."""
        self._transport = cast("asyncio.Transport", transport)
        if self.authenticated.done():
            self._transport.abort()
            return
        assert self._vtp is not None
        self._transport.write(self._vtp.hello())

    def data_received(self, data: bytes) -> None:
        """Handle the replies of the handshake; only a refusal can come afterwards."""
        if self._vtp is not None:
            self._handle_vtp(self._vtp, data)
            return
        try:
            self._stream.receive(data)
        except StreamError as error:
            self._write(error.refusal_frame)
            self.end(str(error))
            return
        self._write(self._stream.to_send)
        self._stream.to_send = b""
        if self._stream.is_authenticated and not self.is_ready:
            self._begin()

    def eof_received(self) -> bool:
        """Close the connection with the other end."""
        return False

    def connection_lost(self, error: Exception | None) -> None:
        """Notify the link."""
        self._transport = None
        self.end(str(error) if error is not None else "the connection was closed")

    def pause_writing(self) -> None:
        """Ignore backpressure: `send` drops what exceeds `LINK_BYTES_MAX`."""

    def resume_writing(self) -> None:
        """Do nothing; see `pause_writing`."""

    def send(self, frame: bytes) -> bool:
        """Send a frame, unless too much waits already; return whether it was sent."""
        transport = self._transport
        if (
            not self.is_ready
            or transport is None
            or transport.get_write_buffer_size() + len(frame) > LINK_BYTES_MAX
        ):
            return False
        transport.write(frame)
        return True

    def end(self, reason: str) -> None:
        """Close the connection."""
        self.is_ready = False
        if not self.authenticated.done():
            self.authenticated.set_exception(ConnectionError(reason))
            # It may be that nobody waits for it any more.
            self.authenticated.exception()
        if not self.closed.done():
            self.closed.set_result(None)
        if self._transport is not None:
            self._transport.close()

    def _authorize(self, hello: Hello) -> bytes:
        return self._peers.handler.authorize(hello, dialed=self._name)

    def _handle_vtp(self, connection: vtp.Connection, data: bytes) -> None:
        """Ask for a stream once the server has said hello, and begin it when that is granted."""
        for event in connection.receive_data(data):
            if isinstance(event, vtp.ServerHello) and event.error_message is None:
                self._write(connection.send_request(_REQUEST_ID, vtp.OpenPeerStream()))
            elif isinstance(event, vtp.Response) and isinstance(event.reply, vtp.Ok):
                self._vtp = None
                self._write(self._stream.to_send)
                self._stream.to_send = b""
            else:
                self.end(f"it accepts no peers: {_reason_of(event)}")
                return

    def _begin(self) -> None:
        hello = self._stream.peer
        assert hello is not None
        first = self._peers.handler.on_authenticated(hello, dialed=True)
        if first is not None:
            self._write(encode_frame(first))
        self.is_ready = bool(hello.cluster_id)
        if not self.authenticated.done():
            self.authenticated.set_result(None)

    def _write(self, data: bytes) -> None:
        if data and self._transport is not None:
            self._transport.write(data)


def _reason_of(event: vtp.Event) -> str:
    if isinstance(event, vtp.ServerHello):
        return f"{event.error_code} {event.error_message}"
    if isinstance(event, vtp.Response) and isinstance(event.reply, vtp.ErrorReply):
        return f"{event.reply.code} {event.reply.message}"
    if isinstance(event, vtp.ConnectionBroken):
        return event.error.described
    return "it is not a Vaylix server"
