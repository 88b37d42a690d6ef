"""Decides whether reads may be answered now.

A standalone server or a follower answers reads immediately. A leader must know that it still leads
when it answers: it closes the gate, and `confirm` makes one read index request for all reads that
wait.

A node of a cluster whose data must not be used refuses, whatever its role. That closes the gate,
too: reads check nothing but `is_open`, and the write path answers those that reach it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol import ErrorCode, ErrorReply

if TYPE_CHECKING:
    from collections.abc import Callable

    # Gets the time as of which the reads are answered, None when they must be refused.
    Answer = Callable[[int | None], None]

__all__ = ["ReadGate"]


class ReadGate:
    """Open, closed with a way to request a read index, or refusing. For the loop's thread only."""

    __slots__ = ("_refusals", "_request_index", "is_open", "refusal")

    def __init__(self) -> None:
        self.is_open = True
        # The reply to all reads and backups, None while they are served.
        self.refusal: ErrorReply | None = None
        self._refusals: dict[str, ErrorReply] = {}
        self._request_index: Callable[[Answer], None] | None = None

    def open(self) -> None:
        """Let reads be answered at once, unless they are refused."""
        self._request_index = None
        self._update()

    def close(self, request_index: Callable[[Answer], None]) -> None:
        """Let reads wait; `request_index` gets a callback for the answer to those that wait now."""
        self._request_index = request_index
        self._update()

    def refuse(self, name: str, text: str) -> None:
        """Refuse reads and backups, and on a leader writes, until `allow(name)`.

        Of several reasons clients get the newest. The code is the one on which they fail over.
        """
        code = ErrorCode.NOT_LEADER
        message = f"this node serves no data; {name}: {text}"
        self._refusals[name] = ErrorReply(code.code, code.title, message)
        self._update()

    def allow(self, name: str) -> None:
        """End the refusal of this name, if there is one."""
        self._refusals.pop(name, None)
        self._update()

    def confirm(self, now_ms: int, done: Answer) -> None:
        """Call `done`, at once or later, with what becomes of the reads that wait now."""
        if self.refusal is not None:
            done(None)
        elif self._request_index is None:
            done(now_ms)
        else:
            self._request_index(done)

    def _update(self) -> None:
        self.refusal = next(reversed(self._refusals.values()), None)
        self.is_open = self.refusal is None and self._request_index is None
