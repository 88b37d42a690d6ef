"""When followers learn of a commit, in the time of a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest

from support.simulated_cluster import simulate
from vaylix_replication.messages import Append, Heartbeat
from vaylix_storage import commands as log


async def settle(world):
    await world.heal()
    return sorted(world.nodes.values(), key=lambda node: not node.driver.status.is_active_leader)


@pytest.mark.parametrize("count", [1, 20])
def test_followers_apply_the_last_write_without_a_heartbeat_even_if_they_sync_late(count) -> None:
    async def scenario(world):
        leader, _, late = nodes = await settle(world)
        late.sync_seconds = 0.03
        world.drops = lambda _, message: isinstance(message, Heartbeat)
        for _ in range(count):
            await leader.ask(log.Incr(b"k"))
        await asyncio.sleep(0.15)
        assert {node.machine.last_applied for node in nodes} == {leader.machine.last_applied}

    simulate(scenario)


def test_writes_without_a_pause_cause_no_message_for_their_commits() -> None:
    async def scenario(world):
        leader, *_ = await settle(world)
        messages = []
        world.drops = lambda _, message: messages.append(message)
        for _ in range(200):
            await leader.ask(log.Incr(b"k"))
            await asyncio.sleep(0.001)
        # The reply to a heartbeat causes a probe.
        empty_count = sum(isinstance(one, Append) and not one.batches for one in messages)
        assert empty_count <= sum(isinstance(one, Heartbeat) for one in messages)

    simulate(scenario)
