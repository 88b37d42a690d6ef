"""Disks that hang, and disks that are put back to an earlier state.

Raft is not safe if a member forgets a vote, a membership, or an entry of which it had a needed
copy. So a disk is rolled back only within one term and membership, and at a moment when the other
voters have all that it loses. The leader must then notice the loss, and repair it.
"""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING

from vaylix_replication.testing.simulation.events import EventKind
from vaylix_replication.testing.simulation.schedule import MILLISECOND

if TYPE_CHECKING:
    from vaylix_replication.testing.simulation.disk import Disk
    from vaylix_replication.testing.simulation.process import Process
    from vaylix_replication.testing.simulation.world import World


_ATTEMPTS_MAX = 100


class DiskFaults:
    """Injects one fault with each call."""

    def __init__(self, world: World, processes: dict[str, Process]) -> None:
        self._world = world
        self._processes = processes
        self._random = world.source("disk faults")

    def hang(self) -> None:
        """Let a disk complete no write for up to five election timeouts."""
        process = self._random.choice(list(self._processes.values()))
        duration_us = int(self._random.uniform(100, 1000) * MILLISECOND)
        process.disk_hangs_until = self._world.schedule.now + duration_us
        self._world.events[EventKind.DISK_HANG] += 1

    def roll_back(self) -> None:
        """Copy the disk of a follower now, and put the copy back later."""
        process = self._random.choice(list(self._processes.values()))
        disk, status = process.disk, process.raft.status()
        if not process.alive or status.configuration_index > disk.log.hard_state.commit:
            return
        image = deepcopy(disk, {id(self._world.events): self._world.events})
        delay_us = int(self._random.uniform(10, 200) * MILLISECOND)
        arguments = (process, image, status.configuration_index, _ATTEMPTS_MAX)
        self._world.schedule.after(delay_us, self._put_back, *arguments)

    def _put_back(self, process: Process, image: Disk, members_index: int, attempts: int) -> None:
        if not self._world.faulty or not attempts:
            return
        if not self._is_safe(process, image, members_index):
            arguments = (process, image, members_index, attempts - 1)
            self._world.schedule.after(MILLISECOND, self._put_back, *arguments)
            return
        self._world.events[EventKind.ROLLBACK] += 1
        process.crash_and_restart()
        image.lose_pending()
        process.disk = image

    def _is_safe(self, process: Process, image: Disk, members_index: int) -> bool:
        own, then = process.raft.status(), image.log.hard_state
        leader = self._processes[own.leader_id or process.node_id]
        if not process.alive or leader is process or not leader.is_leader:
            return False
        status = leader.raft.status()
        others = [peer for peer in status.peers if peer.node_id != process.node_id]
        last_entry = (own.last_index, process.raft.term_at(own.last_index) or 0)
        return (
            (then.term, then.vote) == (own.term, own.vote)
            and status.term == own.term
            and status.configuration_index == members_index
            and min([status.durable_index, *(peer.match for peer in others)]) >= own.last_index
            # The match index of a member that was just rolled back itself is too high.
            and all(self._processes[peer.node_id].disk.holds(*last_entry) for peer in others)
        )
