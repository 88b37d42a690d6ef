"""Stops and resumes the input of a connection, if possible without system calls.

Most clients send nothing while they wait for a reply. So a lazy pause leaves the socket in the
event loop. Input that does arrive is kept here, up to a bound. The session gets that input in one
piece when it resumes, as if it had waited in the socket. This matters for a client that closes
without reading its replies: a failed reply to one piece would discard the next.

All later pauses of such a connection stop reading at once: its requests then gather in the socket,
and share one read and one sync.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import asyncio

_KEPT_BYTES_MAX: Final = 64 * 1024


class InputGate:
    """The reading side of a transport. It does nothing before `open` and after `close`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._receiver: asyncio.Protocol | None = None
        # While this is set, the session passes its input to `keep`.
        self.is_lazy = False
        self._may_be_lazy = True
        self._is_paused = False
        self._is_reading = True
        # It exceeds `_KEPT_BYTES_MAX` by one read of the socket at most.
        self.kept = b""
        self._has_kept_eof = False

    def open(self, transport: asyncio.Transport, receiver: asyncio.Protocol) -> None:
        """Take a transport that is being read."""
        self._transport, self._receiver = transport, receiver

    def close(self) -> None:
        """Drop the transport, the session and the kept input."""
        self._transport = self._receiver = None
        self.kept = b""

    def pause(self) -> None:
        """Stop reading."""
        self._is_paused = True
        self._stop_reading()

    def _stop_reading(self) -> None:
        if self._is_reading and self._transport is not None:
            self._is_reading = False
            self._transport.pause_reading()

    def pause_lazily(self) -> None:
        """Let the session keep its input here, or else stop reading."""
        if self._may_be_lazy:
            self.is_lazy = True
        else:
            self.pause()

    def keep(self, data: bytes | None) -> None:
        """Keep input until `resume`; None is the end of the input."""
        if data is None:
            self._has_kept_eof = True
        else:
            self.kept += data
        self._may_be_lazy = False
        if data is None or len(self.kept) >= _KEPT_BYTES_MAX:
            self.pause()

    def resume(self) -> None:
        """Read again. Kept input comes first, in a later turn of the loop."""
        self._is_paused = self.is_lazy = False
        if self.kept or self._has_kept_eof:
            self._stop_reading()
            self._loop.call_soon(self._deliver)
        elif not self._is_reading and self._transport is not None:
            self._is_reading = True
            self._transport.resume_reading()

    def _deliver(self) -> None:
        receiver = self._receiver
        if receiver is None or self._is_paused:
            return
        if self.kept:
            data, self.kept = self.kept, b""
            self.resume()
            receiver.data_received(data)
        elif self._has_kept_eof:
            self._has_kept_eof = False
            receiver.eof_received()
