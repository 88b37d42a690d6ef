"""Connects the watches of this folder to a driver."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.cluster.disk.rollbacks import RollbackWatch
from vaylix_server.cluster.disk.snapshots import SnapshotWatch
from vaylix_server.cluster.disk.stalls import StallWatch

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.cluster.events import Events
    from vaylix_server.cluster.raft.driver import Driver
    from vaylix_server.telemetry.problems import Problems

__all__ = ["watch_disks"]


def watch_disks(
    driver: Driver, problems: Problems, events: Events, take_snapshot: Callable[[], None]
) -> None:
    """Look for faults with each tick of the driver. `take_snapshot` begins one, and returns."""
    stalls = StallWatch(driver, problems, events, timeout_ticks=driver.election_ticks_min)
    rollbacks = RollbackWatch(problems, events)
    snapshots = SnapshotWatch(driver, problems, take_snapshot)

    def tick() -> None:
        status = driver.status
        assert status is not None
        stalls.tick()
        rollbacks.tick(status)
        snapshots.tick(status)

    def end() -> None:
        # These promise a recovery, and would stand before the reason for which the node has left.
        stalls.end()
        rollbacks.end()
        snapshots.end()

    driver.on_tick = tick
    driver.on_left = end
    driver.on_diverged_peer = rollbacks.note_diverged
