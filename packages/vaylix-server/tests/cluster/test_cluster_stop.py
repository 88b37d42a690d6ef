"""The order in which a member of a cluster stops."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace

import pytest

from support.local_cluster import LocalCluster, stop_all, until
from vaylix_node.internal.raft.backlog import BATCHES_MAX
from vaylix_protocol import ErrorCode, Get, Incr, Integer, Ok, Set


async def test_a_stopping_leader_hands_over_before_it_waits_for_its_clients(tmp_path) -> None:
    settings = {"stop_timeout_seconds": 120, "replication_ack_timeout_ms": 30_000}
    async with LocalCluster(tmp_path, follower_mode="serve", **settings) as cluster:
        leader, *others = await cluster.roles()
        slow = await leader.connect()
        assert await slow.ask(Set(b"large", os.urandom(200_000))) == Ok()
        slow.transport.pause_reading()
        for _ in range(100):
            slow.send(Get(b"large"))
        await leader.ask(Get(b"other"))
        registry = leader.server.registry
        stopping = asyncio.create_task(leader.server.stop())

        async def has_successor() -> bool:
            return "leader" in [(await node.health())["role"] for node in others]

        try:
            await until(has_successor)
            assert registry.members, "the slow client is still connected"
            assert await others[0].ask(Incr(b"count")) == Integer(1)
        finally:
            slow.transport.abort()
            await stopping
            await leader.stop()


@pytest.mark.medium
async def test_a_write_without_a_majority_does_not_hold_up_the_stop(tmp_path) -> None:
    settings = {"stop_timeout_seconds": 1, "replication_ack_timeout_ms": 3_600_000}
    async with LocalCluster(tmp_path, **settings) as cluster:
        leader, *others = await cluster.roles()
        client, log = await leader.connect(), leader.server._composition.storage.log
        await stop_all(others)
        logged = log.last_index
        client.send(Set(b"key", b"value"))

        async def is_logged() -> bool:
            return log.last_index > logged

        await until(is_logged)
        await leader.server.stop()
        reply = await client.receive()
        await leader.stop()
        assert reply.code == ErrorCode.ACK_TIMEOUT.code
        assert not leader.server.has_failed


@pytest.mark.medium
async def test_a_write_behind_a_full_backlog_does_not_hold_up_the_stop(tmp_path) -> None:
    settings = {
        "stop_timeout_seconds": 1,
        # Neither the ack timeout nor a step-down answers the writes.
        "replication_ack_timeout_ms": 3_600_000,
        "replication_election_timeout_min_ms": 30_000,
        "replication_election_timeout_max_ms": 60_000,
    }
    cluster = LocalCluster(tmp_path, **settings)
    # The first election then needs no timeout.
    cluster.nodes[0].settings = replace(cluster.nodes[0].settings, replication_role="leader")
    async with cluster:
        leader, *others = await cluster.roles()
        path = leader.server.services.write_path
        clients = [await leader.connect() for _ in range(BATCHES_MAX + 1)]
        await stop_all(others)
        for count, client in enumerate(clients, 1):
            client.send(Set(b"key", b"value"))

            async def has_arrived(count=count) -> bool:
                in_flight = min(count, BATCHES_MAX)
                return (len(path._in_flight), path._gatherer.command_count) == (
                    in_flight,
                    count - in_flight,
                )

            await until(has_arrived)
        await leader.server.stop()
        codes = {(await client.receive()).code for client in clients}
        await leader.stop()
        assert codes == {ErrorCode.ACK_TIMEOUT.code}
