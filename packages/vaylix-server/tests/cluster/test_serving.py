"""A node whose data must not be used refuses clients; one that is behind is not ready."""

from __future__ import annotations

import shutil

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, lose_messages, until
from vaylix_protocol import ErrorReply, Get, Ok, Set, Value
from vaylix_replication.messages import Append, AppendReply, PreVoteReply, ReadIndexReply
from vaylix_server.cluster.monitors import catch_up

READS = [
    Get(b"k"),
    Get(b"k"),
    vtp.MGet((b"k",)),
    vtp.Exists(b"k"),
    vtp.DbSize(),
    vtp.Backup(),
    vtp.BackupTo("latest.json"),
]


async def assert_refuses_reads(node, reason: str) -> None:
    """Single requests, pipelines and transactions take different paths."""
    replies = [await node.ask(read) for read in READS] + await node.client.ask_all(READS)
    replies += (await node.client.ask_all([vtp.Multi(), Get(b"k"), vtp.Exec(), vtp.Discard()]))[2:3]
    for reply in replies:
        assert isinstance(reply, ErrorReply), replies
        assert reply.code == "SRV-037"
        assert reason in reply.message


@pytest.mark.medium
async def test_a_node_that_is_out_of_service_refuses_data_in_every_role(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        assert await leader.ask(Set(b"k", b"v")) == Ok()
        for node in (follower, leader):
            # The first one prepares the native path for single requests.
            await node.ask(Get(b"k"))
            serving = node.server.services.cluster._serving
            serving.stop("wrong_data", "keep the directory")
            await assert_refuses_reads(node, "wrong_data: keep the directory")
            assert (await node.ask(Set(b"k", b"w"))).code == "SRV-037"
            assert await node.ask(vtp.Ping()) == Value(b"PONG")
            await node.wait_for(ready="false", reason="wrong_data: keep the directory")
            serving.resume("wrong_data")
        assert await leader.ask(Get(b"k")) == Value(b"v")
        assert await follower.ask(vtp.BackupTo("latest.json")) == Ok()


@pytest.mark.medium
async def test_a_wiped_node_refuses_reads_and_keeps_the_last_backup(tmp_path) -> None:
    async with LocalCluster(tmp_path, backup_dir=tmp_path / "backups") as cluster:
        leader, wiped, _ = await cluster.roles()
        assert (
            await leader.client.ask_all([Set(b"k", b"v"), vtp.BackupTo("latest.json")])
            == [Ok()] * 2
        )
        dump = (tmp_path / "backups" / "latest.json").read_bytes()
        await wiped.stop()
        shutil.rmtree(wiped.settings.data_dir)
        await wiped.start()
        await assert_refuses_reads(wiped, "this node serves no data")
        assert (tmp_path / "backups" / "latest.json").read_bytes() == dump


@pytest.mark.medium
async def test_a_node_with_part_of_the_data_refuses_reads_until_it_has_caught_up_once(
    tmp_path, monkeypatch
) -> None:
    cluster = LocalCluster(tmp_path)
    late = cluster.nodes[2]
    # It gets entries, but never learns whether those are all, and it cannot be elected.
    lose_messages(monkeypatch, late, lambda m: isinstance(m, ReadIndexReply | PreVoteReply))
    async with cluster:
        await late.wait_for(reason="catching_up")
        leader, _ = await cluster.roles(among=cluster.nodes[:2])
        for _ in range(3):
            assert await leader.ask(Set(b"k", b"v")) == Ok()

        async def has_applied() -> bool:
            return late.server.services.keyspace.key_count(0) == 1

        await until(has_applied)
        await assert_refuses_reads(late, "never_caught_up")
        await late.stop()
        await late.start()
        await assert_refuses_reads(late, "never_caught_up")
        monkeypatch.undo()
        await late.wait_for(ready="true")
        assert await late.ask(Get(b"k")) == Value(b"v")


@pytest.mark.medium
async def test_a_restarted_node_is_ready_only_with_what_was_written_meanwhile(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(catch_up, "REQUESTS_MAX", 4)
    async with LocalCluster(tmp_path, follower_mode="redirect") as cluster:
        leader, behind, _ = await cluster.roles()
        await behind.stop()
        assert await leader.ask(Set(b"k", b"v")) == Ok()
        answers = set()

        def is_lost(message) -> bool:
            if isinstance(message, ReadIndexReply):
                answers.add(message.question)
            return isinstance(message, Append)

        lost = lose_messages(monkeypatch, behind, is_lost)
        await behind.start()

        async def has_asked_long() -> bool:
            return len(answers) >= 4 and len(lost) > 15

        await until(has_asked_long)
        assert len(answers) == 4, "the requests that wait are bounded"
        await behind.wait_for(ready="false", reason="catching_up", follower_phase="catching_up")
        assert await behind.ask(Get(b"k")) == vtp.NotFound(), "old data is served, as always"
        monkeypatch.undo()
        await behind.wait_for(ready="true")
        assert await behind.ask(Get(b"k")) == Value(b"v")


@pytest.mark.medium
async def test_a_follower_is_streaming_while_its_newest_entry_waits_for_the_commit(
    tmp_path, monkeypatch
) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        await follower.wait_for(ready="true", follower_phase="streaming")
        lose_messages(monkeypatch, leader, lambda message: isinstance(message, AppendReply))
        leader.client.send(Set(b"k", b"v"))
        report = {}

        async def has_the_entry() -> bool:
            report.update((await follower.ask(vtp.ShowReplication())).pairs)
            return report[b"follower_lag_entries"] != b"0"

        await until(has_the_entry)
        assert report[b"follower_phase"] == b"streaming"
        monkeypatch.undo()


async def test_a_warning_does_not_hide_why_a_node_is_not_ready(tmp_path) -> None:
    node = LocalCluster(tmp_path).nodes[0]
    await node.start()
    try:
        node.server.services.problems.report("memory_low", "little is left")
        health = await node.health()
    finally:
        await node.stop()
    assert health["ready"] == "false"
    assert health["reason"] == "awaiting_leader; memory_low: little is left"


@pytest.mark.medium
async def test_a_node_that_hears_its_leader_and_falls_behind_is_not_ready(
    tmp_path, monkeypatch
) -> None:
    """Each node dials its own connection, so a firewall can cut one direction."""
    async with LocalCluster(tmp_path, count=1, replication_stale_after_seconds=1) as cluster:
        (leader,) = await cluster.roles()
        upstream = f"127.0.0.1:{leader.settings.port}"
        replica = await cluster.add("replica", replication_upstream=upstream)
        await replica.wait_for(ready="true")
        with monkeypatch.context() as patch:
            lose_messages(patch, leader, lambda _message: True)
            assert await leader.ask(Set(b"k", b"v")) == Ok()
            await replica.wait_for(ready="false", reason="catching_up")
        await replica.wait_for(ready="true")
        assert await replica.ask(Get(b"k")) == Value(b"v")
