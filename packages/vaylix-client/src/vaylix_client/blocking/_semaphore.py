"""A bounded number of places, given to threads first come, first served.

An exception can come between any two steps of a program: Ctrl-C, or the handler of the signal with
which a job runner ends a job that takes too long. So no step takes or frees a place by itself:

1. A thread that wants a place joins the line. The first `count` of the line have one.
2. A thread that is done sets `is_over`, a single assignment, which nothing can interrupt.
3. Everything else only looks at the line, and can be repeated.

`threading.Semaphore` does neither this, nor does it keep the order of the line. There is no lock
either: in Python 3.14 an interrupt can leave that of a `with` statement locked (CPython gh-148874).
Each change of the line is one atomic operation of a dict.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from queue import Empty, SimpleQueue

__all__ = ["Places", "Turn"]

# An interrupted `wake` may have left out a thread that waits; so each looks for itself this often.
_LOOK_SECONDS = 1.0


class Turn:
    """One wish for a place. Set `is_over` first of all in a `finally`, then call `wake`."""

    __slots__ = ("bell", "is_over", "thread_id")

    def __init__(self) -> None:
        self.is_over = False
        self.thread_id = threading.get_ident()
        # Gets an item when the turn may have a place.
        self.bell: SimpleQueue[None] = SimpleQueue()


class Places:
    """See the rules above. Thread-safe."""

    def __init__(self, count: int) -> None:
        assert count >= 1
        self._count = count
        self._line: dict[Turn, None] = {}

    def take(self, turn: Turn, seconds: float | None) -> bool:
        """Join the line; wait for at most `seconds`, and return whether there was a place."""
        self._line[turn] = None
        deadline = None if seconds is None else time.monotonic() + seconds
        while turn not in self._holders():
            left = _LOOK_SECONDS if deadline is None else deadline - time.monotonic()
            if left <= 0:
                return False
            with suppress(Empty):
                turn.bell.get(timeout=min(left, _LOOK_SECONDS))
        return True

    def wake(self) -> None:
        """Wake the threads that now have a place."""
        for turn in self._holders():
            if turn.bell.empty():
                turn.bell.put(None)

    def after_fork(self) -> None:
        """Forget the threads that exist in the parent only."""
        self._line = {turn: None for turn in self._line if turn.thread_id == threading.get_ident()}

    def _holders(self) -> list[Turn]:
        waiting = []
        for turn in self._line.copy():
            if turn.is_over:
                self._line.pop(turn, None)
            else:
                waiting.append(turn)
        return waiting[: self._count]
