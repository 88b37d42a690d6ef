"""The two clocks of the machine, in milliseconds."""

from __future__ import annotations

import time
from typing import Final

# Where there is one, a clock that goes on while the machine sleeps.
_STEADY_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def wall_ms() -> int:
    """Return Unix time."""
    return time.time_ns() // 1_000_000


def boot_ms() -> int:
    """Return the time of a monotonic clock."""
    return time.clock_gettime_ns(_STEADY_CLOCK) // 1_000_000
