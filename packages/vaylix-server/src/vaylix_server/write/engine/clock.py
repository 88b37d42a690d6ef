"""The time at which commands see the entries of a data engine. It is the engine's own.

Replies to concurrent calls arrive out of order, and the machines of one database differ a little.
Neither may revive a key that a client saw expire, so the newest time holds. But a clock that was
set back is followed at once: a server that stayed ahead would take live keys for expired, and grant
a lock that is held at another server.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable


SKEW_MS_MAX: Final = 100
# Machines whose clocks differ would otherwise be reported at every other request.
REPORT_INTERVAL_MS: Final = 10_000


class EngineClock:
    """`on_set_back` gets the milliseconds by which the engine's clock went back."""

    def __init__(self, on_set_back: Callable[[int], None]) -> None:
        self._on_set_back = on_set_back
        self._report_from_ms = 0
        # Unix time in ms; 0 before the first reading.
        self.now_ms = 0

    def observe(self, reading_ms: int, asked_ms: int, answered_ms: int) -> int:
        """Return the time for a reading that was taken between two times of a monotonic clock."""
        if reading_ms == 0:
            # An engine need not tell the time with an empty result.
            return self.now_ms
        behind_ms = self.now_ms - reading_ms
        if behind_ms > answered_ms - asked_ms + SKEW_MS_MAX:
            self.now_ms = reading_ms
            if answered_ms >= self._report_from_ms:
                self._report_from_ms = answered_ms + REPORT_INTERVAL_MS
                self._on_set_back(behind_ms)
        elif behind_ms < 0:
            self.now_ms = reading_ms
        return self.now_ms
