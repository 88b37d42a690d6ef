"""The clock of locks. It runs on while the machine is suspended, as the time to live does."""

from __future__ import annotations

import sys
import time
from typing import Final

DEFAULT_TTL_SECONDS: Final = 15
TTL_SECONDS_MIN: Final = 0.1
TTL_SECONDS_MAX: Final = 1_000_000
# Systems without CLOCK_BOOTTIME get the monotonic clock; that of macOS counts a suspend, too.
CLOCK_ID: Final[int | None] = getattr(
    time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None)
)


def now() -> float:
    """Return seconds since an arbitrary moment."""
    if sys.platform != "win32" and CLOCK_ID is not None:
        return time.clock_gettime(CLOCK_ID)
    return time.monotonic()
