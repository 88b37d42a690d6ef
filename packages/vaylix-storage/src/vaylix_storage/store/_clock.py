"""The time of a store, which decides expiry: the wall clock, except that it never goes back.

While the wall clock is behind, the time runs on ahead of it, so that keys still expire. The file
`clock-offset` carries that lead to the next run; otherwise a short-lived program would begin at the
time of the last entry again and again. The lead ends after a pause that is longer than the lead.
Without such a pause, the time runs 1 % slower than the system clock until that has caught up.
"""

from __future__ import annotations

import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final
from zlib import crc32

from vaylix_storage._names import CLOCK_OFFSET_NAME
from vaylix_storage._platform import steady_ms
from vaylix_storage._vfs import replace_file_durably
from vaylix_storage.store._arguments import check_time

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from vaylix_storage._vfs import Vfs


# A time that is ahead loses one millisecond in this period, as that of a server does.
_SLEW_PERIOD_MS: Final = 100
# A smaller change of the lead is not worth a sync.
_UNSAVED_LEAD_MS_MAX: Final = 1000
# Reads log no time. After a crash, the time of a store with a lead goes back by at most this much.
_UNSAVED_TIME_MS_MAX: Final = 60_000


def system_clock_ms() -> int:
    """Return the Unix time in ms."""
    return time.time_ns() // 1_000_000


class StoreClock:
    """Continues from `entry_ms`, the time of the last entry of the log. Not thread safe."""

    def __init__(self, wall: Callable[[], int], entry_ms: int, directory: Path, vfs: Vfs) -> None:
        self._wall = wall
        self._path, self._vfs = directory / CLOCK_OFFSET_NAME, vfs
        # The time, the wall clock and the steady clock; one value, since a call may be interrupted.
        self._last = (entry_ms, entry_ms, 0)
        self._is_first_reading = True
        with suppress(OSError, ValueError), closing(vfs.open(self._path)) as file:
            content = file.read_at(0, file.size())
            time_ms, wall_ms, steady, _ = map(int, content.split())
            if content == _encode(time_ms, wall_ms, steady):
                later_ms = max(0, entry_ms - time_ms)
                self._last = (time_ms + later_ms, wall_ms + later_ms, steady + later_ms)
        self._saved = self._last

    def wall(self) -> int:
        """Return the wall clock; raises TypeError or ValueError if that is no Unix time in ms."""
        wall_ms = self._wall()
        check_time(wall_ms)
        return wall_ms

    def now(self) -> int:
        """Return the time in ms, at least as large as every earlier answer."""
        wall_ms = self.wall()
        time_ms, last_wall_ms, last_steady = self._last
        if wall_ms == last_wall_ms and not self._is_first_reading:
            return time_ms
        # A clock of the caller is the only source of time, which keeps tests deterministic.
        steady = steady_ms() if self._wall is system_clock_ms else 0
        if wall_ms >= time_ms:
            time_ms = wall_ms
        elif steady and not self._is_first_reading:
            # Counted in whole periods, so that frequent calls round nothing away.
            slew_ms = steady // _SLEW_PERIOD_MS - last_steady // _SLEW_PERIOD_MS
            time_ms += steady - last_steady - slew_ms
        else:
            # A step that makes up most of the lead may be the correction of a clock that was late.
            pause_ms = min(wall_ms - last_wall_ms, time_ms - wall_ms)
            if steady:
                # At least this much time has passed, also if a reboot has reset the steady clock.
                pause_ms = min(pause_ms, steady - last_steady)
            time_ms += max(0, pause_ms)
        self._last = (time_ms, wall_ms, steady)
        self._is_first_reading = False
        saved_ms, saved_wall_ms, _ = self._saved
        if (
            time_ms - saved_ms > _UNSAVED_TIME_MS_MAX
            or abs((time_ms - wall_ms) - (saved_ms - saved_wall_ms)) > _UNSAVED_LEAD_MS_MAX
        ):
            self.save()
        return time_ms

    def save(self) -> None:
        """Write the last reading to the file, or remove the file if the lead has ended."""
        time_ms, wall_ms, _ = self._last
        saved_ms, saved_wall_ms, _ = self._saved
        # A full disk must not fail a read.
        with suppress(OSError):
            if time_ms > wall_ms:
                replace_file_durably(self._vfs, self._path, _encode(*self._last))
            elif saved_ms > saved_wall_ms:
                self._vfs.unlink(self._path)
        self._saved = self._last


def _encode(time_ms: int, wall_ms: int, steady: int) -> bytes:
    numbers = b"%d %d %d" % (time_ms, wall_ms, steady)
    return b"%b %d\n" % (numbers, crc32(numbers))
