"""Faults of the disks of a simulated cluster: they hang, are rolled back, and run out of space."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import suppress
from copy import deepcopy
from pathlib import Path

DATA = Path("/data")


class Journal:
    """Stands in for the log of a server, and keeps the lines."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def info(self, _component: str, line: str) -> None:
        self.lines.append(line)

    warning = error = info

    def client_warning(self, _component: str, _user: str | None, _host: str, line: str) -> None:
        self.lines.append(line)

    def count(self, part: str) -> int:
        return sum(part in line for line in self.lines)


def copy_disk(node):
    """Return what a snapshot of the volume of a node holds."""
    image = deepcopy(node.vfs)
    image.power_cut()
    image.capacity_bytes, image.reserves_space = None, False
    return image


def restore_disk(node, image) -> None:
    """Stop a node, and give it an earlier disk."""
    node.crash()
    node.vfs = image


def limit_space(node, free_bytes: int | None) -> None:
    """Leave so much free on the disk of a node, as another program does; None ends that."""
    vfs = node.vfs
    # The log reserves megabytes, which is slow here, unless the disk refuses them.
    vfs.capacity_bytes, vfs.reserves_space = None, free_bytes is not None
    if free_bytes is not None:
        space = vfs.disk_space(DATA)
        vfs.capacity_bytes = space.total - space.free + free_bytes


class DiskFaults:
    """Injects these faults at random times. `counts` says how many have taken effect."""

    def __init__(self, world, seed: int) -> None:
        self._world = world
        self._chance = random.Random(f"{seed} disks")
        self.counts: Counter[str] = Counter()

    async def inject(self) -> None:
        """Inject one fault after the other, until the world is healed."""
        world, chance = self._world, self._chance
        while not world.is_over:
            await asyncio.sleep(chance.uniform(0.5, 4))
            running = [node for node in world.nodes.values() if node.driver is not None]
            leaders = [node for node in running if node.driver.status.is_active_leader]
            fault = chance.choice((self._hang, self._roll_back, self._fill))
            if running and not world.is_over:
                hits_leader = leaders and fault != self._roll_back and chance.random() < 0.5
                await fault(chance.choice(leaders if hits_leader else running))

    def heal(self) -> None:
        for node in self._world.nodes.values():
            node.sync_seconds = 0.0
            limit_space(node, None)

    async def _hang(self, node) -> None:
        self.counts["hang"] += 1
        node.sync_seconds = float("inf")
        await asyncio.sleep(self._chance.uniform(0.5, 4))
        node.sync_seconds = 0.0

    async def _fill(self, node) -> None:
        storage = node.storage
        # It waits for ever if the node crashes meanwhile.
        with suppress(TimeoutError):
            await asyncio.wait_for(self._world.save(node), 1)
        freed_bytes = storage.disk.freed_bytes
        limit_space(node, self._chance.randint(5000, 20_000))
        await asyncio.sleep(self._chance.uniform(1, 4))
        limit_space(node, None)
        self.counts["fill"] += storage.disk.freed_bytes > freed_bytes

    async def _roll_back(self, node) -> None:
        """Lose only what Raft can lose: no vote, no membership, and no entry that others lack."""
        then, status = node.storage.group_log.hard_state, node.driver.status.raft
        if status.configuration_index > then.commit:
            return
        image = copy_disk(node)
        await asyncio.sleep(self._chance.uniform(0.1, 1))
        for _ in range(100):
            await asyncio.sleep(0.005)
            if not self._world.is_over and self._may_lose(node, then, status.configuration_index):
                self.counts["roll_back"] += 1
                restore_disk(node, image)
                node.start()
                return

    def _may_lose(self, node, then, configuration_index: int) -> bool:
        own = node.driver and node.driver.status.raft
        leader = own and self._world.nodes[own.leader_id or node.name].driver
        if not leader or leader is node.driver or not leader.status.is_active_leader:
            return False
        status = leader.status.raft
        others = [peer.match for peer in status.peers if peer.node_id != node.name]
        return (
            (then.term, then.vote.decode() or None) == (own.term, own.vote)
            and status.term == own.term
            and status.configuration_index == configuration_index
            and min([status.durable_index, *others]) >= own.last_index
        )
