"""What time a batch is stamped with, and what time a read sees.

Theory of operation
-------------------

Expiry is decided by the time that is written into each batch, so that every node and every replay
decides alike. That time is made here, by the node that proposes. It must

* never go back, or a key that a client saw expire would live again;
* never step forward because a clock was set, or a lock would end before its holder expects it;
* advance even while the wall clock is behind, or timeouts would freeze;
* not follow a wall clock that jumps far ahead by mistake, or every key with an expiry would die at
  once and for good, since the time cannot be taken back.

So the time is `last + elapsed`, where `elapsed` comes from a clock that no one sets and that goes
on while the machine sleeps (CLOCK_BOOTTIME). What the wall clock does to it depends on the offset:

    within `JUMP_MS_MAX`    the time slews towards it: it runs 1 % faster or slower
    further ahead           the time jumps, if the offset is still there `JUMP_CONFIRM_MS` later
    further behind          nothing

The drawback: a log once written with a clock that was ahead stays ahead. It serves as before,
but keys with an absolute expiry, such as the entries of a RESTORE, expire early. To explain that,
`offset_ms` is shown by a metric, and by HEALTH and the startup log when it is unusual.

Reads use the same time as writes. Every later batch is stamped at or after the time of every
earlier read, because there is only one `now`, and it does not go back.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable


JUMP_MS_MAX: Final = 60_000
JUMP_CONFIRM_MS: Final = 300_000
# The time gains or loses at most one millisecond in this period.
SLEW_PERIOD_MS: Final = 100
# Synchronised clocks differ by less.
REPORTED_OFFSET_MS: Final = 2_000


class Clock(Protocol):
    """The time for reads and reports."""

    @property
    def offset_ms(self) -> int:
        """How far the wall clock is ahead of this clock."""

    @property
    def is_far_off(self) -> bool:
        """Whether the skew is large enough that an operator should check the wall clock."""

    def now(self) -> int:
        """Return the current time in Unix milliseconds; it does not go back."""


class TimeKeeper:
    """A clock in Unix milliseconds that never goes back. Not thread safe.

    `wall_ms` and `elapsed_ms` are read at every call: the first is Unix time, the second counts
    from anywhere but is never set. `start_ms` is the newest time already written in the log.
    The time begins at the wall clock if that is later, unless `is_running` says that `start_ms` is
    the present time of a cluster.
    """

    def __init__(
        self,
        *,
        wall_ms: Callable[[], int],
        elapsed_ms: Callable[[], int],
        start_ms: int = 0,
        is_running: bool = False,
    ) -> None:
        self._wall_ms = wall_ms
        self._elapsed_ms = elapsed_ms
        self._elapsed = elapsed_ms()
        wall = wall_ms()
        self._last = start_ms if is_running else max(start_ms, wall)
        self._ahead_since: int | None = None
        self._offset_ms = wall - self._last

    @property
    def offset_ms(self) -> int:
        """How far the wall clock was ahead of the newest answer when that was given."""
        return self._offset_ms

    @property
    def is_far_off(self) -> bool:
        """Whether the wall clock was more than `REPORTED_OFFSET_MS` ahead or behind."""
        return abs(self._offset_ms) > REPORTED_OFFSET_MS

    def now(self) -> int:
        """Return the current time in milliseconds, at least as large as every earlier answer."""
        elapsed = max(self._elapsed_ms(), self._elapsed)
        steady = self._last + elapsed - self._elapsed
        wall = self._wall_ms()
        if wall - steady <= JUMP_MS_MAX:
            self._ahead_since = None
            now = steady
            # Counted in whole periods, so that frequent calls round nothing away.
            slew = elapsed // SLEW_PERIOD_MS - self._elapsed // SLEW_PERIOD_MS
            if slew and steady - wall <= JUMP_MS_MAX:
                now += max(-slew, min(slew, wall - steady))
        else:
            now = self._confirm_jump(wall, steady, elapsed)
        assert now >= self._last, "time must not go back"
        self._offset_ms = wall - now
        self._elapsed = elapsed
        self._last = now
        return now

    def _confirm_jump(self, wall: int, steady: int, elapsed: int) -> int:
        if self._ahead_since is None:
            self._ahead_since = elapsed
        if elapsed - self._ahead_since < JUMP_CONFIRM_MS:
            return steady
        self._ahead_since = None
        return wall
