"""Bounds the large values that the unanswered runs of all sessions will return.

The runs of a batch are executed together, and their results are copies. The weight limit of a
session bounds its own; without this gate a batch of a hundred sessions could take gigabytes, and
hold the loop for seconds. Runs with small values are neither counted nor delayed.

A short command on a large hash takes as long as a copy, so a share of that hash counts, too.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


# The last run may exceed it. Not Final: tests lower it.
VALUE_BYTES_MAX = 8 * 1024 * 1024


class ValueGate:
    """Sessions wait while it `is_full`, and resume in order. Used on the loop's thread only."""

    def __init__(self) -> None:
        self._value_bytes = 0
        self.is_full = False
        # At most one for each session.
        self._waiters: deque[Callable[[], None]] = deque()

    def add(self, value_bytes: int) -> None:
        """Count the values of a run until `remove`."""
        self._value_bytes += value_bytes
        self.is_full = self.is_full or self._value_bytes >= VALUE_BYTES_MAX

    def remove(self, value_bytes: int) -> None:
        """Forget the values of a run that is answered."""
        self._value_bytes -= value_bytes
        # It stays full until then, so that no session overtakes those that wait.
        if self.is_full:
            asyncio.get_running_loop().call_soon(self._resume)

    def when_open(self, callback: Callable[[], None]) -> None:
        """Call back once the gate, which is full, has room for this session."""
        self._waiters.append(callback)

    def _resume(self) -> None:
        self.is_full = self._value_bytes >= VALUE_BYTES_MAX
        while self._waiters and not self.is_full:
            self._waiters.popleft()()
