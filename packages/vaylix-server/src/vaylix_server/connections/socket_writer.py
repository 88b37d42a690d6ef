"""Writes to a socket directly where its transport would do the same, at a higher price.

The transport stays in charge. It gets whatever the socket does not take at once, also after an
error, which it then meets itself; and it gets everything while it holds earlier bytes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.vtp2 import send_nonblocking, send_parts_nonblocking

if TYPE_CHECKING:
    import asyncio


class SocketWriter:
    """Makes all writes of one transport. Drop it when the connection is lost."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        # Only this transport is known to pass bytes on unchanged, and to keep its descriptor until
        # the connection is lost.
        kind = type(transport)
        is_bare = (kind.__module__, kind.__name__) == ("uvloop.loop", "TCPTransport")
        self._send_nonblocking = send_nonblocking if is_bare else None
        self._descriptor: int = transport.get_extra_info("socket").fileno() if is_bare else -1
        self._may_hold_bytes = False
        self._last_buffered_bytes = 0

    def has_progressed(self) -> bool:
        """Return whether the client has read some of its replies since the last call."""
        before = self._last_buffered_bytes
        self._last_buffered_bytes = self._transport.get_write_buffer_size()
        return self._last_buffered_bytes < before

    def send(self, data: bytes | list[bytes | memoryview]) -> None:
        """Send `data`, or its parts, behind all that was sent before."""
        if not isinstance(data, bytes):
            self._send_parts(data)
            return
        send = self._send_nonblocking
        if send is not None and self._is_idle():
            sent = send(self._descriptor, data)
            self._may_hold_bytes = sent < len(data)
            if not self._may_hold_bytes:
                return
            data = data[sent:]
        self._transport.write(data)

    def idle_descriptor(self) -> int:
        """Return the socket, if the caller may write to it until it takes less than all; or -1."""
        return self._descriptor if self._send_nonblocking is not None and self._is_idle() else -1

    def _send_parts(self, parts: list[bytes | memoryview]) -> None:
        sent, rest = 0, []
        if self._descriptor >= 0 and send_parts_nonblocking is not None and self._is_idle():
            sent = send_parts_nonblocking(self._descriptor, parts)
        for part in parts:
            if sent < len(part):
                rest.append(part[sent:])
            sent = max(0, sent - len(part))
        self._may_hold_bytes = bool(rest)
        if rest:
            self._transport.write(b"".join(rest))

    def _is_idle(self) -> bool:
        """Return whether the transport is open, and holds no earlier bytes."""
        transport = self._transport
        return not transport.is_closing() and not (
            self._may_hold_bytes and transport.get_write_buffer_size()
        )
