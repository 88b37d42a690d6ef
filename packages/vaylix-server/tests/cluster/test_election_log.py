"""What the nodes of a simulated cluster log about elections."""

from __future__ import annotations

import asyncio
import re
from types import SimpleNamespace

from support.simulated_cluster import OPTIONS, simulate
from vaylix_node.internal.monitors.election_log import ElectionLog


async def watch(world):
    """Return the nodes, the leader first, each with the `lines` that it logs from now on."""
    await world.heal()
    for node in world.nodes.values():
        node.lines = []
        events = SimpleNamespace(inform=node.lines.append, warn=node.lines.append)
        node.election_log = ElectionLog(OPTIONS, node.driver.status, events)
    await asyncio.sleep(1)
    return sorted(world.nodes.values(), key=lambda node: not node.driver.status.is_active_leader)


def assert_lines(node, *patterns) -> None:
    assert len(node.lines) == len(patterns), node.lines
    assert all(map(re.search, patterns, node.lines)), node.lines
    node.lines.clear()


def test_a_long_outage_takes_a_few_lines_on_each_node() -> None:
    async def scenario(world):
        leader, *followers = await watch(world)
        assert_lines(leader)
        for node in followers:
            assert_lines(node, f"{leader.name} leads in term")
        world.cut = {(one, other) for one in world.names for other in world.names}
        await asyncio.sleep(120)
        assert_lines(
            leader, r"no majority .*no answer from n\d, n\d.*2 of 3", "stands for election"
        )
        for node in followers:
            assert_lines(node, f"lost contact with {leader.name}", "stands for", "no majority")
        await world.heal()
        await asyncio.sleep(1)
        for node in world.nodes.values():
            name, _ = node.driver.status.leader
            leads = [] if name == node.name else [f"{name} leads in term"]
            assert_lines(node, r"a majority is back, after 1\d\d s", *leads)

    simulate(scenario)


def test_a_transfer_is_no_loss_of_the_majority() -> None:
    async def scenario(world):
        leader, successor, other = await watch(world)
        leader.driver.transfer_to(successor.name)
        await asyncio.sleep(10)
        for node in (leader, other):
            assert node.lines[-1].startswith(f"{successor.name} leads in term")
            assert not re.search("majority|lost", str(node.lines))

    simulate(scenario)
