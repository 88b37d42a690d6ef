"""Bounds what clients can write to the logs, so that a loop cannot fill the disk.

Events are counted by user, host, command and error. The first of each kind in a period passes, so a
flood hides no other user or host. Beyond `KINDS_MAX` kinds, further hosts count as one. Beyond
twice as many, all further kinds do.

Slow commands share one bound. In an overload every request is slow, and records add to the load.
"""

from __future__ import annotations

from typing import Final, TypeAlias

# User, host, opcode and error code; each may be empty.
Kind: TypeAlias = tuple[str, str, str, str]

RECORDS_PER_KIND_MAX: Final = 60
RECORDS_MAX: Final = 600
KINDS_MAX: Final = 1024
SLOW_RECORDS_MAX: Final = 128
_OTHERS: Final[Kind] = ("*", "*", "*", "*")


class Sampler:
    """The counts of one period."""

    def __init__(self) -> None:
        self._total = 0
        self._passed: dict[Kind, int] = {}
        self.suppressed: dict[Kind, int] = {}

    def admit(self, kind: Kind, *, has_capacity: bool = True) -> bool:
        """Count an event, and return whether it gets a record."""
        if kind not in self._passed and len(self._passed) >= KINDS_MAX:
            kind = (kind[0], "*", kind[2], kind[3])
            if kind not in self._passed and len(self._passed) >= 2 * KINDS_MAX:
                kind = _OTHERS
        count = self._passed.setdefault(kind, 0)
        if has_capacity and count < (RECORDS_PER_KIND_MAX if self._total < RECORDS_MAX else 1):
            self._passed[kind] += 1
            self._total += 1
            return True
        self.suppressed[kind] = self.suppressed.get(kind, 0) + 1
        return False


class SlowSampler:
    """The slow commands of one period."""

    def __init__(self) -> None:
        self._event_count = 0
        # These two cover only the events without a record.
        self._command_count = 0
        self._seconds_max = 0.0

    def admit(self, seconds: float, command_count: int) -> bool:
        """Count an event, and return whether it gets a record."""
        self._event_count += 1
        if self._event_count <= SLOW_RECORDS_MAX:
            return True
        self._command_count += command_count
        self._seconds_max = max(self._seconds_max, seconds)
        return False

    def summary(self) -> dict[str, str] | None:
        """Return the details that describe the events without a record, if there are any."""
        if self._event_count <= SLOW_RECORDS_MAX:
            return None
        return {
            "count": str(self._event_count - SLOW_RECORDS_MAX),
            "commands": str(self._command_count),
            "latency_max_ms": str(round(self._seconds_max * 1000)),
        }
