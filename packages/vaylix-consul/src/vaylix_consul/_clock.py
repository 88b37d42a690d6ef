"""Notices when the time of the server steps forward, by comparing it with a monotonic clock."""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import TYPE_CHECKING, Final

from vaylix_consul._core.delays import ClockStep

if TYPE_CHECKING:
    from vaylix_server.wire_protocols import ServerStatus

_INTERVAL_SECONDS: Final = 1
# The server steps by a minute or more. Otherwise it runs at most 1 % faster or slower.
_STEP_MS_MIN: Final = 30_000
_SLEW_MAX: Final = 0.02


class ClockWatch:
    """The latest step. The start counts as one, since the time begins at the wall clock."""

    def __init__(self, status: ServerStatus) -> None:
        self._status = status
        self._timer: asyncio.TimerHandle | None = None
        self._checked_ms = 1000 * monotonic()
        # The time of the server minus the monotonic time.
        self._offset_ms = 0.0
        self._step: ClockStep | None = None

    def start(self) -> None:
        """Check the time regularly, so that a step is dated also while no request comes."""
        # A node that has no leader yet may have a wrong time.
        if self._status.is_available():
            self.latest_step(self._status.time_ms())
        self._timer = asyncio.get_running_loop().call_later(_INTERVAL_SECONDS, self.start)

    def stop(self) -> None:
        """End the checks."""
        if self._timer is not None:
            self._timer.cancel()

    def latest_step(self, now_ms: int) -> ClockStep:
        """Return the latest step, given a recent time of the server."""
        monotonic_ms = 1000 * monotonic()
        offset_ms, elapsed_ms = now_ms - monotonic_ms, monotonic_ms - self._checked_ms
        if self._step is None:
            self._step = ClockStep(int(now_ms - elapsed_ms), is_start=True)
            self._offset_ms = offset_ms
        elif offset_ms - self._offset_ms >= _STEP_MS_MIN:
            self._step = ClockStep(now_ms, is_start=False)
        # The time of a stalled node lags. Its catching up must not count as a step.
        self._offset_ms = max(offset_ms, self._offset_ms - _SLEW_MAX * elapsed_ms)
        self._checked_ms = monotonic_ms
        return self._step
