"""Decides whether reads may be answered now.

A standalone server or a follower answers reads immediately. A leader must know that it still leads
when it answers: it closes the gate, and `confirm` makes one read index request for all reads that
wait.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    # Gets the time as of which the reads are answered, None when they must be refused.
    Answer = Callable[[int | None], None]

__all__ = ["ReadGate"]


class ReadGate:
    """Open, or closed with a way to request a read index. Used on the loop's thread only."""

    __slots__ = ("_request_index", "is_open")

    def __init__(self) -> None:
        self.is_open = True
        self._request_index: Callable[[Answer], None] | None = None

    def open(self) -> None:
        """Let reads be answered at once."""
        self.is_open, self._request_index = True, None

    def close(self, request_index: Callable[[Answer], None]) -> None:
        """Let reads wait; `request_index` gets a callback for the answer to those that wait now."""
        self.is_open, self._request_index = False, request_index

    def confirm(self, now_ms: int, done: Answer) -> None:
        """Call `done`, at once or later, with what becomes of the reads that wait now."""
        if self._request_index is None:
            done(now_ms)
        else:
            self._request_index(done)
