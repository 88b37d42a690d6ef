"""The driver of the server in simulated clusters: random faults, and rare orders of events.

`VAYLIX_CLUSTER_SEEDS=500` tries more seeds.
"""

from __future__ import annotations

import asyncio
import os

import pytest

from support.simulated_cluster import YEAR_MS, simulate
from vaylix_node.internal.raft.backlog import BATCHES_BYTES_MAX, BATCHES_MAX, SPACING_SECONDS
from vaylix_protocol import ErrorReply
from vaylix_replication.messages import Append, AppendReply, PreVote
from vaylix_storage import commands as log


@pytest.mark.parametrize("seed", range(int(os.environ.get("VAYLIX_CLUSTER_SEEDS", "8"))))
@pytest.mark.long
def test_no_acknowledged_write_is_lost_and_every_history_is_linearizable(seed) -> None:
    async def scenario(world):
        async with asyncio.TaskGroup() as tasks:
            for number in range(5):
                tasks.create_task(world.client(number))
            for number in range(2):
                tasks.create_task(world.clocks.watch_lifetimes(number))
            tasks.create_task(world.inject_faults())
            tasks.create_task(world.disks.inject())
            tasks.create_task(world.pause_and_report())
            await asyncio.sleep(30)
            await world.heal()
        await world.heal()
        world.check()
        await asyncio.sleep(1)
        assert [node.problems.reason for node in world.members] == [None] * len(world.members)

    world = simulate(scenario, seed=seed, count=3 if seed % 3 else 5)
    # Among many seeds some keep the cluster unavailable most of the time.
    if seed < 8:
        answered = sum(operation.end is not None for operation in world.history)
        assert answered > 300, "the cluster was hardly ever there"
        assert world.clocks.checked_lifetimes, "no key was seen to expire"
        assert world.shortened_logs, "no log was shortened"


async def settle(world):
    """End all faults; return the nodes, the leader first."""
    world.drops = lambda _name, _message: False
    await world.heal()
    return sorted(world.nodes.values(), key=lambda node: not node.driver.status.is_active_leader)


async def until(condition) -> None:
    while not condition():
        await asyncio.sleep(0.001)


def read_at(node, command):
    """Read as a session of a follower does."""
    return node.machine.keyspace.apply([command], node.path.read_time_ms(), want_results=True)[0]


def test_a_write_that_outlives_its_leader_gets_its_real_result() -> None:
    async def scenario(world):
        leader, *_ = await settle(world)
        world.drops = lambda name, _: name == leader.name
        write = leader.ask(log.Set(b"k", b"1"))
        await leader.driver.is_following.wait()
        for _ in range(10):
            assert (await leader.ask(log.Incr(b"refused"))).code == "SRV-037"
        assert len(leader.path._in_flight) == 1, "refusals pile up behind the write"
        nodes = await settle(world)
        assert not isinstance(await write, ErrorReply)
        assert [read_at(node, log.Get(b"k")) for node in nodes] == [b"1"] * 3

    simulate(scenario, ack_timeout_seconds=60)


def test_a_leader_that_is_elected_again_refuses_only_the_writes_that_were_replaced() -> None:
    async def scenario(world):
        first, *_ = await settle(world)
        term = first.driver.status.raft.term
        world.drops = lambda _, message: (
            message.sender == first.name or isinstance(message, AppendReply)
        )
        old = first.ask(log.Incr(b"old"))
        await until(lambda: first.driver.status.raft.term > term and first.driver.status.leader)
        # The second leader commits nothing, and only the first can follow it.
        world.drops = lambda _, message: (
            isinstance(message, AppendReply)
            or (isinstance(message, PreVote) and message.sender != first.name)
        )
        await until(lambda: not first.driver.is_following.is_set())
        new = first.ask(log.Incr(b"new"))
        await asyncio.sleep(0.1)
        await settle(world)
        assert (await old).code == "SRV-037"
        assert await new == [1]
        assert await first.ask(log.MGet((b"old", b"new"))) == [(None, b"1")]

    simulate(scenario, ack_timeout_seconds=60)


def test_counters_agree_across_expiry_reads_snapshots_and_restarts() -> None:
    """A follower that is behind sees a key expire whose life the next entries extend."""

    async def scenario(world):
        leader, behind, restarted = await settle(world)
        for key in (b"kept", b"dead"):
            await leader.ask(log.Incr(key))
            await leader.ask(log.Expire(key, 3000))
        await settle(world)
        await restarted.take_snapshot()
        world.drops = lambda name, message: name == behind.name and isinstance(message, Append)
        assert await leader.ask(log.Persist(b"kept")) == [True]
        await asyncio.sleep(4)
        assert read_at(behind, log.Exists(b"kept")) is False
        assert await leader.ask(log.Incr(b"kept")) == [2]
        assert await leader.ask(log.Incr(b"dead")) == [1]
        restarted.crash()
        for node in await settle(world):
            assert read_at(node, log.MGet((b"kept", b"dead"))) == (b"2", b"1"), node.name

    simulate(scenario)


@pytest.mark.medium
def test_a_clock_that_is_set_a_year_ahead_while_its_node_runs_does_not_count() -> None:
    async def scenario(world):
        leader, *_ = nodes = await settle(world)
        before_ms = leader.path.read_time_ms()
        wrong = max(nodes, key=lambda node: abs(node.clock_offset_ms))
        wrong.clock_offset_ms += YEAR_MS
        leader.driver.transfer_to(wrong.name)
        await asyncio.sleep(400)
        assert await wrong.ask(log.Incr(b"k")) == [1]
        assert wrong.machine.last_timestamp_ms - before_ms < 500_000

    simulate(scenario)


@pytest.mark.parametrize(
    ("pause", "size", "batches"),
    [
        (SPACING_SECONDS / 100, 1, 1),
        (SPACING_SECONDS * 2, 1, BATCHES_MAX),
        (SPACING_SECONDS * 2, BATCHES_BYTES_MAX // 8, 8),
    ],
)
def test_a_slow_commit_lets_more_batches_begin_up_to_a_bound(pause, size, batches) -> None:
    async def scenario(world):
        leader, *_ = await settle(world)
        world.drops = lambda _, message: isinstance(message, Append)
        for _ in range(batches + 2):
            last = leader.ask(log.SetNx(b"k", bytes(size)))
            await asyncio.sleep(pause)
        assert len(leader.path._in_flight) == batches
        await settle(world)
        assert await last == [False]

    simulate(scenario)
