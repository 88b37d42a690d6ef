"""Pipelines of reads and writes through a follower."""

import asyncio
from contextlib import closing

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, forwarded_results
from support.simulated_forwarding import Connection, served
from vaylix_protocol import Get, Incr, Integer, Ok, Set, Value
from vaylix_server.testing import WireClient
from vaylix_storage import commands as log
from vaylix_storage.encoded import IS_NATIVE

pytestmark = pytest.mark.medium
COUNTING = [Incr(b"n"), Get(b"n"), Incr(b"n"), Get(b"n")]
COUNTED = [Integer(1), Value(b"1"), Integer(2), Value(b"2")]


@pytest.mark.parametrize("are_lost", [False, True])
async def test_a_mixed_run_stays_bytes_and_its_reads_can_be_recovered(
    tmp_path, monkeypatch, are_lost
):
    async with LocalCluster(tmp_path, 2, follower_mode="serve") as cluster:
        _, follower = await cluster.roles()
        results = forwarded_results(monkeypatch, follower, are_lost=are_lost)
        assert await follower.client.ask_all(COUNTING) == COUNTED
        assert {each.native is not None for each in results} == {IS_NATIVE}


async def test_large_results_and_unlogged_reads_are_those_of_the_leader(tmp_path):
    large = Set(b"large", bytes(200_000))
    pipelines = [
        [large, *[Get(b"large")] * 8, Set(b"large", b""), Get(b"large")],
        [large, vtp.MGet((b"large",) * 50), Set(b"large", b"")],
        [Set(b"k", b"1"), vtp.Multi(), Get(b"k"), vtp.Exec(), Set(b"k", b"2"), Get(b"k")],
    ]
    async with LocalCluster(tmp_path, 2, follower_mode="serve") as cluster:
        leader, follower = await cluster.roles()
        for sent in pipelines:
            assert await follower.client.ask_all(sent) == await leader.client.ask_all(sent)


async def test_a_result_beyond_the_frame_limit_of_a_client_fails_only_its_read(tmp_path):
    async with LocalCluster(tmp_path, 2, follower_mode="serve") as cluster:
        leader, follower = await cluster.roles()
        assert await leader.ask(Set(b"large", bytes(100_000))) == Ok()
        _, client = await asyncio.get_running_loop().create_connection(
            lambda: WireClient(vtp.ConnectionSettings(max_frame_bytes=65_536)),
            "127.0.0.1",
            follower.settings.port,
        )
        with closing(client):
            await client.say_hello()
            first, refusal, last = await client.ask_all([Incr(b"n"), Get(b"large"), Incr(b"n")])
        assert (first, refusal.code, last) == (Integer(1), "SRV-013", Integer(2))


@pytest.mark.parametrize(("read_count", "logged_count"), [(1000, 1001), (1100, 1)])
def test_reads_are_logged_in_a_run_of_up_to_one_mebibyte(read_count, logged_count):
    commands = [log.Incr(b"n"), *[log.Get(b"k" * 1000)] * read_count]

    async def scenario(_world, _serving, leader, follower, _third):
        before = leader.machine.last_applied
        assert len(await Connection(follower).ask(*commands)) == len(commands)
        assert leader.machine.last_applied - before == logged_count

    served(scenario)
