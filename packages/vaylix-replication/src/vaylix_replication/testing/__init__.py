"""Support for tests that use this package, or that test it.

    LockstepGroup    a whole group in one process, without faults: examples, benchmarks
    simulation       whole groups under faults, decided by a seed
    simulate         the same from the command line
    planted_bugs     classic bugs, to prove that the simulator finds them

The core imports none of this, and none of it is for production.
"""

from __future__ import annotations

from vaylix_replication.testing.lockstep import LockstepGroup, LockstepNode
from vaylix_replication.testing.memory import MemoryLog, MemorySnapshots

__all__ = ["LockstepGroup", "LockstepNode", "MemoryLog", "MemorySnapshots"]
