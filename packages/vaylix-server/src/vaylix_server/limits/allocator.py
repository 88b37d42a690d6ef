"""Returns freed memory to the system.

glibc shrinks its heap only from the top, so one block in use can keep all that a burst has freed
below it. Python's own allocator and musl return memory by themselves.
"""

from __future__ import annotations

import ctypes
from time import thread_time
from typing import Final

_INTERVAL_SECONDS_MIN: Final = 0.5
# A trim holds the loop for longer the more holes the heap has. It gets a hundredth of the time.
_INTERVAL_FACTOR: Final = 100


class Trimmer:
    """Calls `malloc_trim`, where the C library has it."""

    def __init__(self) -> None:
        self._malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._next_at = 0.0
        # When `trim_if_due` has last trimmed, in the seconds of its caller.
        self.trimmed_at = 0.0

    def trim(self) -> None:
        """Return all free pages of the heap."""
        if self._malloc_trim is not None:
            self._malloc_trim(ctypes.c_size_t(0))

    def trim_if_due(self, now_seconds: float) -> None:
        """Trim, unless that was done a short while ago."""
        if now_seconds < self._next_at:
            return
        self.trimmed_at, started = now_seconds, thread_time()
        self.trim()
        seconds = thread_time() - started
        self._next_at = now_seconds + max(_INTERVAL_SECONDS_MIN, _INTERVAL_FACTOR * seconds)
