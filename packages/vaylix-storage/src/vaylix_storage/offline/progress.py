"""Progress of long work: what is being done, and how many of how many bytes.

The work reports each step; how often it is displayed is up to the caller's clock. Nothing here
knows a terminal.

A *phase* is one named stage of an operation, such as reading the log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable


_INTERVAL_S: Final = 0.1


class Progress(Protocol):
    """A callback that gets the current phase, and how many of its bytes are done."""

    def __call__(self, what: str, done: int, total: int) -> None:
        """Show it; `done` is at most `total`, and equal to it when the work is done."""
        ...


def no_progress(what: str, done: int, total: int) -> None:
    """Ignore a progress report. This is the `Progress` callback for callers that show none."""
    del what, done, total


def progress_counter(progress: Progress, what: str, total: int) -> Callable[[int], None]:
    """Return a callback that adds an increment to a phase and reports it, until that is done."""
    done = 0

    def advance(more: int) -> None:
        nonlocal done
        if done < total:
            done = min(done + more, total)
            progress(what, done, total)

    return advance


class RateLimited:
    """Calls `progress` at most once in `interval_s`, and whenever a phase begins or ends.

    `clock` returns seconds from an arbitrary point on and never goes back.
    """

    __slots__ = ("_clock", "_interval_s", "_next", "_progress", "_what")

    def __init__(
        self, progress: Progress, clock: Callable[[], float], interval_s: float = _INTERVAL_S
    ) -> None:
        self._progress = progress
        self._clock = clock
        self._interval_s = interval_s
        self._next = clock()
        self._what = ""

    def __call__(self, what: str, done: int, total: int) -> None:
        """Pass it on if it is time."""
        now = self._clock()
        if what == self._what and now < self._next and done < total:
            return
        self._what = what
        self._next = now + self._interval_s
        self._progress(what, done, total)
