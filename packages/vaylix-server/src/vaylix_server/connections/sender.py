"""Writes to a socket directly where its transport would do the same, at a higher price.

The transport stays in charge. It gets whatever the socket does not take at once, also after an
error, which it then meets itself; and it gets everything while it holds earlier bytes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.vtp2 import send_nonblocking

if TYPE_CHECKING:
    import asyncio

__all__ = ["Sender"]


class Sender:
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

    def send(self, data: bytes) -> None:
        """Send `data` behind all that was sent before."""
        send = self._send_nonblocking
        if (
            send is not None
            and not self._transport.is_closing()
            and not (self._may_hold_bytes and self._transport.get_write_buffer_size())
        ):
            sent = send(self._descriptor, data)
            self._may_hold_bytes = sent < len(data)
            if not self._may_hold_bytes:
                return
            data = data[sent:]
        self._transport.write(data)
