"""Sends the replies to the reads of one loop turn together, at its end.

A write to a socket whose reader sleeps has to wake that process, which costs more than answering a
GET. Writes that follow each other closely find it awake, and the code for each half stays in the
caches of the processor. A client that is served alone gains nothing, so it is answered at once.
For the same reason TLS encrypts all of these replies before it sends the first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    import asyncio

__all__ = ["WAITING_MAX", "Outbox"]

# Clients work on these replies while the loop reads the requests of others.
WAITING_MAX: Final = 32


class _Session(Protocol):
    def write_out(self) -> None:
        """Send the replies that are ready."""


class _Stream(Protocol):
    def send_records(self) -> None:
        """Send what was encrypted."""


class Outbox:
    """The sessions whose replies wait. Used on the loop's thread only."""

    def __init__(self) -> None:
        self._waiting: list[_Session] = []
        self._last_number = 0
        # While the sessions write: the streams whose records are sent afterwards.
        self.encrypted: list[_Stream] | None = None

    def holds_back(self, session: _Session, number: int, loop: asyncio.AbstractEventLoop) -> bool:
        """Have a session send its replies later; False if it is to send them now."""
        if number == self._last_number:
            return False
        self._last_number = number
        if not self._waiting:
            loop.call_soon(self.send)
        elif len(self._waiting) >= WAITING_MAX:
            self.send()
        self._waiting.append(session)
        return True

    def send(self) -> None:
        """Send all that waits."""
        waiting, self._waiting = self._waiting, []
        streams: list[_Stream] = []
        self.encrypted = streams
        try:
            for session in waiting:
                session.write_out()
        finally:
            self.encrypted = None
        for stream in streams:
            stream.send_records()
