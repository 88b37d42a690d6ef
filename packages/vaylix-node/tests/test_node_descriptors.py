"""A member goes on without a restart after a shortage of file descriptors at any open."""

import asyncio
from contextlib import suppress

import pytest

from support.nodes import MIB, Cluster, Journal, until
from support.shortages import Shortage, ShortDirectory, shortages
from vaylix_node import NodeError, _snapshots
from vaylix_node.internal.raft import transfers

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(transfers, "PAUSE_SECONDS_MIN", 0.05)
    monkeypatch.setattr("vaylix_node.internal.network.links.BACKOFF_SECONDS_MAX", 0.05)
    monkeypatch.setattr(_snapshots, "RETRY_SECONDS", 0.05)
    monkeypatch.setattr("vaylix_node.internal.monitors.snapshots.RETRY_SECONDS", 0.05)


async def start_behind(cluster: Cluster, name: str, directory: ShortDirectory, shortage: Shortage):
    """Start a node that gets its first entries only once the shortage is set."""
    cluster.network.isolate(name)
    await cluster.start(name)
    directory.shortage = shortage
    cluster.network.heal()


@pytest.mark.exhaustive
async def test_a_follower_installs_a_snapshot(tmp_path, monkeypatch):
    async with Cluster(tmp_path, election_timeout_seconds=2) as cluster:
        leader, follower, other = await cluster.start_all()
        name = follower.node_id
        directory = ShortDirectory(monkeypatch, tmp_path / name)
        await cluster.stop(name)
        for count, shortage in enumerate(shortages(lengths=(3,)), 1):
            await leader.propose(b"word")
            await cluster.compact(leader, other)
            await start_behind(cluster, name, directory, shortage)
            await until(lambda: cluster.machines[name].words.count(b"word") == count)  # noqa: B023
            shortage.end()
            await cluster.nodes[name].propose(b"")
            await cluster.stop(name)
        assert shortage.first > 8


@pytest.mark.parametrize("first", [1, 2])
async def test_a_founder_and_a_new_member_store_their_first_state(tmp_path, monkeypatch, first):
    async with Cluster(tmp_path, 2) as cluster:
        await cluster.start("n1")
        founder = ShortDirectory(monkeypatch, tmp_path / "n1")
        founder.shortage = Shortage(first, length=2)
        await (await cluster.start("n2")).propose(b"word")
        await cluster.start("n3")
        new = ShortDirectory(monkeypatch, tmp_path / "n3")
        new.shortage = Shortage(first, length=2)
        address = cluster.network.addresses["n3"]
        await cluster.nodes["n2"].add_member("n3", address, wait_for_vote=True)
        assert await cluster.words() == [b"word"]
        assert founder.shortage.failed_count == new.shortage.failed_count == 2


async def test_a_deposed_leader_cuts_its_log(tmp_path, monkeypatch):
    async with Cluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.start_all()
        directory = ShortDirectory(monkeypatch, tmp_path / leader.node_id)
        cluster.network.isolate(leader.node_id)
        with suppress(NodeError):
            await leader.propose(b"lost", timeout_seconds=0.2)
        await until(lambda: follower.leader not in {None, leader.node_id})
        await follower.propose(b"kept")
        directory.shortage = Shortage(length=3)
        cluster.network.heal(loses=True)
        assert await cluster.words() == [b"kept"]
        assert directory.shortage.failed_count == 3


async def test_entries_that_are_only_on_the_disk_are_sent_and_applied(tmp_path, monkeypatch):
    monkeypatch.setattr(_snapshots, "LOG_BYTES_MIN", 1000 * MIB)
    async with Cluster(tmp_path) as cluster:
        leader, behind, other = await cluster.start_all()
        await cluster.stop(behind.node_id)
        # More than a node keeps in memory.
        for _ in range(12):
            await leader.propose(b"word" + b" " * 2 * MIB)
        sender = ShortDirectory(monkeypatch, tmp_path / leader.node_id)
        sender.shortage = Shortage()
        await cluster.start(behind.node_id)
        await until(lambda: sender.shortage.failed_count > 3)
        await leader.propose(b"word")
        sender.shortage.end()
        assert await cluster.words() == 13 * [b"word"]

        await cluster.stop(other.node_id)
        applier = ShortDirectory(monkeypatch, tmp_path / other.node_id)

        class Starving(Journal):
            def apply(self, command):
                if not self.words:
                    applier.shortage = Shortage(length=3)
                return super().apply(command)

        await cluster.start(other.node_id, Starving())
        assert await cluster.words() == 13 * [b"word"]
        assert applier.shortage.failed_count == 3


async def test_a_follower_that_cannot_read_its_entries_still_counts_for_a_majority(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(_snapshots, "LOG_BYTES_MIN", 1000 * MIB)
    async with Cluster(tmp_path) as cluster:
        leader, short, other = await cluster.start_all()
        for _ in range(12):
            await leader.propose(b"word" + b" " * 2 * MIB)
        await cluster.words()
        await cluster.stop(short.node_id)
        directory = ShortDirectory(monkeypatch, tmp_path / short.node_id)

        class Starving(Journal):
            def apply(self, command):
                if not self.words:
                    directory.shortage = Shortage()
                return super().apply(command)

        starting = asyncio.create_task(cluster.start(short.node_id, Starving()))
        await until(lambda: directory.shortage.failed_count > 3)
        await cluster.stop(other.node_id)
        await leader.propose(b"word")
        directory.shortage.end()
        await starting
        assert await cluster.words() == 13 * [b"word"]
