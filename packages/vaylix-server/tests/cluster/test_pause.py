"""PAUSE REPLICATION: a voter keeps its data as it is, and goes on serving its cluster."""

from __future__ import annotations

import asyncio

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster
from support.simulated_cluster import simulate
from vaylix_protocol import Get, Ok, Set, Value
from vaylix_server.testing import serve_in_memory
from vaylix_storage import commands as log

BOTH = [vtp.PauseReplication(), vtp.ResumeReplication()]


async def test_a_standalone_server_answers_ok(tmp_path) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask_all(BOTH) == [Ok(), Ok()]


@pytest.mark.medium
async def test_a_paused_voter_acknowledges_without_applying_until_it_resumes_or_leads(
    tmp_path,
) -> None:
    # Of two voters, no write is committed without the paused one.
    async with LocalCluster(tmp_path, count=2, follower_mode="redirect") as cluster:
        leader, voter = await cluster.roles()
        assert await leader.ask(vtp.PauseReplication()) == Ok()
        assert (await leader.fields(vtp.ShowReplication()))["paused"] == "false"

        assert await voter.ask(vtp.PauseReplication()) == Ok()
        assert await leader.ask(Set(b"k", b"1")) == Ok()
        assert await leader.ask(Set(b"other", b"")) == Ok()
        assert await voter.ask(Get(b"k")) == vtp.NotFound()
        await voter.wait_for(ready="false", reason="replication_paused", follower_phase="paused")
        assert await voter.ask(vtp.ResumeReplication()) == Ok()
        await voter.wait_for(ready="true")
        assert await voter.ask(Get(b"k")) == Value(b"1")

        assert await voter.ask(vtp.PauseReplication()) == Ok()
        assert await leader.ask(Set(b"k", b"2")) == Ok()
        assert await voter.ask(vtp.PromoteFollower()) == Ok()
        assert await voter.ask(Get(b"k")) == Value(b"2")
        await voter.wait_for(ready="true", role="leader")
        await voter.wait_for_line("replication continues, since this node was elected")


@pytest.mark.parametrize("end", ["resume", "election", "impatient operator"])
def test_a_snapshot_that_arrives_during_a_pause_is_stored_and_loaded_afterwards(end) -> None:
    def value_at(node):
        return node.machine.keyspace.get(b"k", node.machine.last_timestamp_ms)

    async def scenario(world):
        async def write(value):
            assert not isinstance(await leader.ask(log.Set(b"k", value)), vtp.ErrorReply)

        await world.heal()
        leader, paused, third = sorted(
            world.nodes.values(), key=lambda node: not node.driver.status.is_active_leader
        )
        await write(b"old")
        await world.heal()
        world.is_over = False
        paused.driver.pause(ignores_messages=False)
        world.cut = {(leader.name, paused.name)}
        for first in (0, 60, 120):
            for number in range(first, first + 60):
                await write(b"%200d" % number)
            await leader.take_snapshot()
        world.cut = set()
        third.crash()
        await write(b"new")
        assert paused.storage.snapshots.current is not None
        await asyncio.sleep(1)
        assert (value_at(paused), world.installed_snapshots) == (b"old", 0)

        if end == "election":
            leader.driver.transfer_to(paused.name)
        else:
            paused.driver.resume()
        if end == "impatient operator":
            paused.driver.pause(ignores_messages=False)
            paused.driver.resume()
        await asyncio.sleep(1)
        assert paused.driver.status.is_active_leader == (end == "election")
        leader = paused if end == "election" else leader
        await write(b"newest")
        await asyncio.sleep(1)
        assert (value_at(paused), world.installed_snapshots) == (b"newest", 1)

    simulate(scenario)


@pytest.mark.medium
async def test_a_node_serves_clients_between_slow_batches_while_it_catches_up(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr("vaylix_node.internal.raft.driver.APPLY_SECONDS", 0.0)
    async with LocalCluster(tmp_path, count=2, follower_mode="redirect") as cluster:
        leader, voter = await cluster.roles()
        assert await voter.ask(vtp.PauseReplication()) == Ok()
        for _ in range(30):
            await leader.ask(vtp.Incr(b"n"))
        client, seen = await voter.connect(), set()
        assert await client.ask(vtp.ResumeReplication()) == Ok()
        saved = asyncio.create_task(voter.ask(vtp.Save()))
        while Value(b"30") not in seen:
            seen.add(await client.ask(Get(b"n")))
        assert len(seen) > 3
        assert await saved == Ok()
