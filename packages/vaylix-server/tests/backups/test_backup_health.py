"""`backup_failed` ends when a member no longer attempts the work that has failed."""

import asyncio
import errno

import pytest

from support.simulated_backup import WINDOW, Node, World
from vaylix_server.state.machine import SEMANTICS_VERSION, encode_semantics_version
from vaylix_storage import BatchKind

FAILED = "backup_failed"


@pytest.fixture
def world() -> World:
    world = World(seed=0)
    world.history.commit(BatchKind.SEMANTICS, encode_semantics_version(SEMANTICS_VERSION))
    return world


def run(world, scenario) -> None:
    with asyncio.Runner(loop_factory=lambda: world.loop) as runner:
        runner.run(scenario())


async def member_that_cannot_prune(world) -> Node:
    def deny(_name) -> None:
        raise OSError(errno.EACCES, "the deletion is denied")

    world.store.delete = deny
    node = Node(world, "n0")
    await asyncio.sleep(4 * WINDOW)
    assert "the deletion is denied" in node.problems[FAILED]
    return node


def test_a_member_that_is_cut_off_reports_the_failure_again_when_it_returns(world) -> None:
    async def scenario() -> None:
        node = await member_that_cannot_prune(world)
        node.cut_off_at = world.loop.time()
        await asyncio.sleep(WINDOW)
        assert FAILED not in node.problems
        node.cut_off_at = None
        await asyncio.sleep(WINDOW)
        assert "the deletion is denied" in node.problems[FAILED]

    run(world, scenario)


def test_a_diverged_member_reports_only_that_it_cannot_mark_its_snapshots(world) -> None:
    async def scenario() -> None:
        node = await member_that_cannot_prune(world)
        node.suspect_entries, world.store.capacity = range(1, 2), 0
        await asyncio.sleep(2 * WINDOW)
        assert "the store is full" in node.problems[FAILED]
        world.store.capacity = 2 * world.store.used()
        await asyncio.sleep(WINDOW)
        assert FAILED not in node.problems

    run(world, scenario)
