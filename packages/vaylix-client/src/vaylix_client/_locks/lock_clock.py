"""The clock of locks. It runs on while the machine is suspended, as the time to live does."""

from __future__ import annotations

import time
from typing import Final

# Systems without CLOCK_BOOTTIME get the monotonic clock; that of macOS counts a suspend, too.
CLOCK_ID: Final[int | None] = getattr(
    time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None)
)


def now() -> float:
    """Return seconds since an arbitrary moment."""
    return time.monotonic() if CLOCK_ID is None else time.clock_gettime(CLOCK_ID)
