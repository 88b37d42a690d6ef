"""Bounds the records of refused and failed commands, so that a loop cannot fill the disk.

Records are counted by user, command and error. The first of each kind in a period always passes,
so a flood does not hide another user or command.
"""

from __future__ import annotations

from typing import Final, TypeAlias

# User, opcode and error code; each may be empty.
Kind: TypeAlias = tuple[str, str, str]

RECORDS_PER_KIND_MAX: Final = 60
RECORDS_MAX: Final = 600
KINDS_MAX: Final = 1024
_OTHERS: Final[Kind] = ("*", "*", "*")


class Sampler:
    """The counts of one period."""

    def __init__(self) -> None:
        self._total = 0
        self._passed: dict[Kind, int] = {}
        self.suppressed: dict[Kind, int] = {}

    def admit(self, kind: Kind, *, has_capacity: bool) -> bool:
        """Count an event, and return whether it gets a record."""
        if kind not in self._passed and len(self._passed) >= KINDS_MAX:
            kind = _OTHERS
        count = self._passed.setdefault(kind, 0)
        if has_capacity and count < (RECORDS_PER_KIND_MAX if self._total < RECORDS_MAX else 1):
            self._passed[kind] += 1
            self._total += 1
            return True
        self.suppressed[kind] = self.suppressed.get(kind, 0) + 1
        return False
