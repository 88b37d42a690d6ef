"""The two timeouts of a connection: the deadline for its login, and the idle timeout."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import asyncio


class TimerOwner(Protocol):
    """The session, as its timer sees it."""

    def is_busy(self) -> bool:
        """Return whether the client waits for an answer; then it is not idle."""

    def on_timeout(self) -> None:
        """Close the connection: it was idle for too long, or its deadline has passed."""


class IdleTimer:
    """Calls its owner when the client was idle for too long, or at a fixed deadline.

    A request does not restart the timer, which would cost too much. When it fires, it computes how
    long the client has been idle, and waits for the rest. No activity extends a deadline.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, owner: TimerOwner) -> None:
        self._loop = loop
        self._owner: TimerOwner | None = owner
        self._limit_seconds = 0.0
        self._handle: asyncio.TimerHandle | None = None
        self.is_deadline = False
        # Time of the last request or answer by the clock of the loop. The owner sets it.
        self.last_active = 0.0

    def start(self, limit_seconds: float, *, is_deadline: bool = False) -> None:
        """Limit the idle time, or with `is_deadline` the total time, from now on."""
        self.stop()
        self.last_active = self._loop.time()
        self.is_deadline = is_deadline
        self._limit_seconds = limit_seconds
        self._wait(limit_seconds)

    def stop(self) -> None:
        """Remove the limit."""
        self.is_deadline = False
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def suspend(self) -> float:
        """Stop a deadline before the first request; return the seconds that were left."""
        self.stop()
        return self.last_active + self._limit_seconds - self._loop.time()

    def close(self) -> None:
        """Stop for good. Drops the owner, since the garbage collector seldom finds the cycle."""
        self.stop()
        self._owner = None

    def _wait(self, seconds: float) -> None:
        self._handle = self._loop.call_later(seconds, self._fire)

    def _fire(self) -> None:
        self._handle = None
        owner = self._owner
        assert owner is not None, "it is stopped before"
        if self.is_deadline:
            owner.on_timeout()
        elif owner.is_busy():
            self._wait(self._limit_seconds)
        elif (left_seconds := self.last_active + self._limit_seconds - self._loop.time()) > 0:
            self._wait(left_seconds)
        else:
            owner.on_timeout()
