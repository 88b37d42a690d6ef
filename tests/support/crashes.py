"""Stop work on a simulated disk at each of its calls in turn.

    for stop in stops(MemoryVfs.crash_at):
        disk = MemoryVfs()
        with stop.during(disk):
            work(disk)
        disk.power_cut()
        check(disk)

In the last round the work makes fewer calls, and `stop.has_finished`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import vaylix_audit.testing
import vaylix_storage.testing
from vaylix_audit.errors import AuditError
from vaylix_storage.errors import StorageError

# `crash_at` or `fail_at` of a simulated disk.
Arm = Callable[[Any, int], None]
# The logs wrap what a call has raised, or pass it on.
STOPPED = (
    vaylix_storage.testing.SimulatedCrash,
    vaylix_audit.testing.SimulatedCrash,
    StorageError,
    AuditError,
    OSError,
)


class Stop:
    """A stop at one call, counted from 1 where the work begins."""

    def __init__(self, arm: Arm, call: int):
        self.call = call
        self.has_finished = False
        self._arm = arm

    @contextmanager
    def during(self, disk: Any) -> Iterator[None]:
        """Stop the work below, and continue after it."""
        last = disk.call_count + self.call
        self._arm(disk, last)
        with suppress(*STOPPED):
            yield
        # The work may also continue after a failure of a call that it can do without.
        self.has_finished = disk.call_count < last


def stops(arm: Arm) -> Iterator[Stop]:
    """Yield a stop for each call, and one that comes too late."""
    for call in itertools.count(1):
        stop = Stop(arm, call)
        yield stop
        if stop.has_finished:
            return
