"""Sends the replies to the reads of one loop turn together, at its end.

A write to a socket whose reader sleeps has to wake that process, which costs more than answering a
GET. Writes that follow each other closely find it awake, and the code for each half stays in the
caches of the processor. A single client gains nothing, so it is answered immediately.
For the sake of the caches, TLS encrypts all of these replies before it sends the first.

Replies in front of a write from the same read wait a moment for its answer. Sent apart, they make
the client refill its pipeline in small steps, each of which costs a read and a write.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Generic, Protocol, TypeVar

if TYPE_CHECKING:
    import asyncio


# Clients work on these replies while the loop reads the requests of others.
WAITING_MAX: Final = 32
# Replies wait for a write for two periods at most, which matters when a disk or peer is slow.
_PERIOD_SECONDS: Final = 0.005
_T = TypeVar("_T")


class _Session(Protocol):
    def write_out(self) -> None:
        """Send the replies that are ready."""


class _Stream(Protocol):
    def send_records(self) -> None:
        """Send what was encrypted."""


class TurnQueue(Generic[_T]):
    """Connections that are served together at the end of a turn. Used on the loop's thread only."""

    def __init__(self) -> None:
        self._waiting: list[_T] = []
        self._last_number = 0

    def holds_back(self, connection: _T, number: int, loop: asyncio.AbstractEventLoop) -> bool:
        """Have a connection served later; False if it was also the previous one: serve it now."""
        if number == self._last_number:
            return False
        self._last_number = number
        if not self._waiting:
            loop.call_soon(self.flush)
        elif len(self._waiting) >= WAITING_MAX:
            self.flush()
        self._waiting.append(connection)
        return True

    def flush(self) -> None:
        """Serve all that wait."""
        waiting, self._waiting = self._waiting, []
        self._serve(waiting)

    def _serve(self, waiting: list[_T]) -> None:
        raise NotImplementedError


class Outbox(TurnQueue[_Session]):
    """The sessions whose replies wait."""

    def __init__(self) -> None:
        super().__init__()
        # While the sessions write: the streams whose records are sent afterwards.
        self.encrypted: list[_Stream] | None = None
        # The sessions that began to wait for a write in this period, and in the one before.
        self._young: set[_Session] = set()
        self._old: set[_Session] = set()

    def hold_for_write(self, session: _Session, loop: asyncio.AbstractEventLoop) -> None:
        """Send the replies of a session in a moment, unless the answer to its write takes them."""
        if not (self._young or self._old):
            loop.call_later(_PERIOD_SECONDS, self._end_period, loop)
        self._old.discard(session)
        self._young.add(session)

    def _end_period(self, loop: asyncio.AbstractEventLoop) -> None:
        due, self._old, self._young = self._old, self._young, set()
        if self._old:
            loop.call_later(_PERIOD_SECONDS, self._end_period, loop)
        self._serve(list(due))

    def _serve(self, waiting: list[_Session]) -> None:
        streams: list[_Stream] = []
        self.encrypted = streams
        try:
            for session in waiting:
                session.write_out()
        finally:
            self.encrypted = None
        for stream in streams:
            stream.send_records()
