"""Slows connections with large buffers down before the memory budget has to close one.

1. A connection is *stalled* if its buffers have not changed for a while, and the server waits for
   its client. Its memory counts as free here, since the budget closes it first.
2. While the others hold more than a threshold, only one connection at a time goes on with a large
   request or a large read. The rest wait in order. So requests complete, and free their memory.
3. That *permit* passes on when its owner has freed its buffers, makes no progress, or has had it
   for long. A client may wait for another one that is delayed, so no wait here is without an end.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from time import monotonic
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable


# Smaller requests and replies are never delayed.
LARGE_BYTES: Final = 64 * 1024
# A client that sends a byte now and then makes no progress.
_PROGRESS_BYTES: Final = 4096
_TICK_SECONDS: Final = 0.05
# Not Final: tests change these. The time without progress until a connection is stalled, and until
# it loses the permit; and the longest time with the permit.
STALL_SECONDS = 1.0
PERMIT_IDLE_SECONDS = 0.25
PERMIT_SECONDS = 2.0


class Holder(Protocol):
    """A connection, as the budget sees it."""

    def evict(self, reason: str) -> None:
        """Close without waiting for anything, and report no buffers from now on."""

    def awaits_client(self) -> bool:
        """Return whether the server can do nothing for it until its client sends or reads more."""

    def held_bytes(self) -> int:
        """Return the size of its buffers, which shrink without a report while its client reads."""


@dataclass(slots=True)
class _Progress:
    """The size of a connection's buffers at its latest progress."""

    size_bytes: int
    # Less while its client reads a reply, whose memory is freed only at its end.
    left_bytes: int
    at: float
    is_stalled: bool = False


class Throttle:
    """See the rules above. All methods run on the loop's thread."""

    def __init__(self, threshold_bytes: int) -> None:
        self.threshold_bytes = threshold_bytes
        self._progress: dict[Holder, _Progress] = {}
        self._active_bytes = 0
        self.is_on = False
        # Oldest first.
        self._waiters: dict[Holder, Callable[[], None]] = {}
        # Who has the permit, since when, and the most that it has held since.
        self._owner: Holder | None = None
        self._owned_at = 0.0
        self._peak_bytes = 0
        self._is_ticking = False

    def note(self, holder: Holder, size_bytes: int) -> None:
        """Record what a connection holds now."""
        before = self._progress.get(holder)
        if before is not None:
            if size_bytes and abs(size_bytes - before.size_bytes) < _PROGRESS_BYTES:
                return
            del self._progress[holder]
            self._active_bytes -= 0 if before.is_stalled else before.size_bytes
        if size_bytes:
            self._progress[holder] = _Progress(size_bytes, size_bytes, monotonic())
            self._active_bytes += size_bytes
        if holder is self._owner:
            self._peak_bytes = max(self._peak_bytes, size_bytes)
            # The reply to a read that waits, as for a read index, is not in the buffers yet.
            has_peaked = self._peak_bytes >= LARGE_BYTES or holder.awaits_client()
            if has_peaked and size_bytes <= self._peak_bytes // 2:
                self._owner = None
                asyncio.get_running_loop().call_soon(self._resume)
        self._update()

    def forget(self, holder: Holder) -> None:
        """Drop the wait of a connection that has closed."""
        self._waiters.pop(holder, None)

    def delays(self, holder: Holder, resume: Callable[[], None]) -> bool:
        """Return whether large work must wait. After `resume` the connection asks again."""
        if not self.is_on or holder is self._owner:
            return False
        if self._owner is None and not self._waiters:
            self._permit(holder)
            return False
        self._waiters[holder] = resume
        return True

    def is_stalled(self, holder: Holder) -> bool:
        """Return whether a connection that holds buffers is stalled."""
        return self._is_idle(holder, STALL_SECONDS)

    def _is_idle(self, holder: Holder, seconds: float) -> bool:
        progress = self._progress.get(holder)
        if progress is not None:
            left_bytes = holder.held_bytes()
            if progress.left_bytes - left_bytes >= _PROGRESS_BYTES:
                progress.left_bytes, progress.at = left_bytes, monotonic()
            if monotonic() - progress.at < seconds:
                return False
        return holder.awaits_client()

    def _permit(self, holder: Holder) -> None:
        self._owner, self._owned_at, self._peak_bytes = holder, monotonic(), holder.held_bytes()

    def _update(self) -> None:
        self.is_on = self._active_bytes > self.threshold_bytes
        if self.is_on and not self._is_ticking:
            self._is_ticking = True
            asyncio.get_running_loop().call_later(_TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        self._is_ticking = False
        self._active_bytes = 0
        for holder, progress in self._progress.items():
            progress.is_stalled = self.is_stalled(holder)
            self._active_bytes += 0 if progress.is_stalled else progress.size_bytes
        self._update()
        owner, seconds = self._owner, monotonic() - self._owned_at
        if owner is not None and (
            not self.is_on
            or seconds >= PERMIT_SECONDS
            or (seconds >= PERMIT_IDLE_SECONDS and self._is_idle(owner, PERMIT_IDLE_SECONDS))
        ):
            self._owner = None
        self._resume()

    def _resume(self) -> None:
        while self._waiters and (self._owner is None or not self.is_on):
            holder = next(iter(self._waiters))
            resume = self._waiters.pop(holder)
            # Otherwise each stalled connection would keep the permit until its timeout.
            if self.is_on and not holder.awaits_client():
                self._permit(holder)
            resume()
