"""Nodes that join a cluster and leave it, as processes."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import closing
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_client import blocking, connect
from vaylix_server.state.machine import SEMANTICS_VERSION
from vaylix_server.testing import ClusterProcesses, ServerProcess, SocketClient
from vaylix_storage import BatchKind, Engine

pytestmark = pytest.mark.long

TIMES = (
    "--replication-heartbeat-interval-ms=100",
    "--replication-election-timeout-min-ms=500",
    "--replication-election-timeout-max-ms=1000",
)


def fields(reply: vtp.Reply) -> dict[str, str]:
    assert isinstance(reply, vtp.Entries), reply
    return {key.decode(): value.decode() for key, value in reply.pairs}


def wait_until(condition) -> None:
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end, condition
        time.sleep(0.05)


def join(cluster: ClusterProcesses, client: SocketClient, name: str) -> None:
    """Have a new node join, and wait until it votes."""
    reply = client.ask(vtp.ClusterJoin(name, cluster.add(name)))
    assert reply == vtp.Ok(), reply
    wait_until(lambda: members(client).get(name) == "true")


def members(client: SocketClient) -> dict[str, str]:
    """Return by name whether each member has a vote."""
    found = fields(client.ask(vtp.ShowCluster()))
    return {key.split(".")[1]: found[key] for key in found if key.endswith(".voter")}


def test_a_server_with_data_grows_to_three_and_shrinks_to_one(tmp_path: Path) -> None:
    """Its log does not reach back to the first entry, so that the others need a snapshot.

    That is larger than any frame of the protocol.
    """
    small_log = ("--wal-segment-size-bytes=65536", "--wal-retain-segments=0")
    standalone = ServerProcess(tmp_path / "n1", "--password=secret", *small_log)
    with standalone as server, server.client() as client:
        client.login(password="secret")
        for number in range(20):
            assert client.ask(vtp.Set(b"%d" % number, os.urandom(100_000))) == vtp.Ok()
        assert client.ask(vtp.Save()) == vtp.Ok()
    with ClusterProcesses(tmp_path, *TIMES, *small_log, count=1) as cluster:
        with cluster.admin(cluster.wait_for_leader()) as client:
            for name in ("n2", "n3"):
                join(cluster, client, name)
            assert client.ask(vtp.Set(b"last", b"1")) == vtp.Ok()
        for name in ("n2", "n3"):
            with cluster.admin(name) as client:
                wait_until(lambda client=client: client.ask(vtp.Get(b"last")) == vtp.Value(b"1"))
                assert client.ask(vtp.DbSize()) == vtp.CountReply(21)
        with cluster.admin("n1") as client:
            assert client.ask(vtp.ClusterRemove("n1")) == vtp.Ok()
        leader = cluster.wait_for_leader(but="n1")
        with cluster.admin(leader) as client:
            other = "n2" if leader == "n3" else "n3"
            assert client.ask(vtp.ClusterRemove(other)) == vtp.Ok()
            assert fields(client.ask(vtp.ShowCluster()))["member_count"] == "1"
            refusal = client.ask(vtp.ClusterRemove(leader))
            assert isinstance(refusal, vtp.ErrorReply)
            assert "the last voter" in refusal.message
            assert client.ask(vtp.Set(b"single", b"1")) == vtp.Ok()


@pytest.mark.usefixtures("compared_nodes")
def test_a_new_state_machine_version_is_activated_once_all_nodes_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rolling upgrade to a program that supports a later state machine version."""
    newer = tmp_path / "newer"
    newer.mkdir()
    (newer / "sitecustomize.py").write_text(
        "import vaylix_server.state.machine as machine\nmachine.SEMANTICS_VERSION += 1\n"
    )
    with ClusterProcesses(tmp_path, *TIMES) as cluster:
        cluster.add("reader", upstream=cluster.wait_for_leader())
        cluster.wait_until_current("reader")
        with monkeypatch.context() as upgraded:
            upgraded.setenv("PYTHONPATH", str(newer), prepend=os.pathsep)
            for name in ("n1", "n2", "n3"):
                assert cluster.nodes[name].stop() == 0
                cluster.start(name).wait_until_listening()
                cluster.wait_for_leader()
            for name in set(cluster.nodes) - {leader := cluster.wait_for_leader()}:
                cluster.wait_until_current(name)
            with cluster.admin(leader) as client, cluster.admin("reader") as reader:
                assert client.ask(vtp.Set(b"last", b"old version")) == vtp.Ok()
                wait_until(lambda: reader.ask(vtp.Get(b"last")) == vtp.Value(b"old version"))
            assert cluster.nodes["reader"].stop() == 0
            cluster.add("reader", upstream=leader)
        node = cluster.nodes["n1"]
        wait_until(lambda: any("state machine version" in line for line in node.lines))
        cluster.add("late", upstream=leader)
        wait_until(lambda: cluster.health("late")["reason"] == "upgrade_needed")
        assert cluster.health("late")["ready"] == "false"
        assert cluster.nodes["late"].stop() == 0
        with monkeypatch.context() as upgraded:
            upgraded.setenv("PYTHONPATH", str(newer), prepend=os.pathsep)
            cluster.add("late", upstream=leader)
        cluster.wait_until_current("late")
        with cluster.admin("late") as reader:
            assert reader.ask(vtp.Get(b"last")) == vtp.Value(b"old version")
    with closing(Engine.open(tmp_path / "n1", now_ms=0)) as engine:
        batches = list(engine.log.read(1))
    versions = [batch for batch in batches if batch.kind == BatchKind.SEMANTICS]
    written = [batch.first_index for batch in batches if b"old version" in batch.payload]
    assert [int.from_bytes(batch.payload, "big") for batch in versions] == [
        SEMANTICS_VERSION,
        SEMANTICS_VERSION + 1,
    ]
    assert versions[1].first_index > written[-1]


def test_a_member_that_missed_a_join_follows_the_new_node(tmp_path: Path) -> None:
    """It has to hear of that node from the node itself, and to vote for it."""
    with ClusterProcesses(tmp_path, *TIMES) as cluster:
        cluster.wait_for_leader()
        wait_until(lambda: cluster.health("n3")["ready"] == "true")
        cluster.nodes.pop("n3").stop()
        with cluster.admin(cluster.wait_for_leader()) as client:
            join(cluster, client, "n4")
        with cluster.admin("n4") as client:
            wait_until(lambda: client.ask(vtp.PromoteFollower()) == vtp.Ok())
            assert client.ask(vtp.ClusterRemove("n1")) == vtp.Ok()
            wait_until(lambda: "removed from the cluster" in str(cluster.nodes["n1"].lines))
            removed = cluster.health("n1")
            assert (removed["role"], removed["reason"]) == ("follower", "removed_from_cluster")
            cluster.nodes.pop("n2").kill()
            wait_until(lambda: cluster.health("n4")["role"] != "leader")
            cluster.start("n3")
            assert cluster.wait_for_leader() == "n4"
            assert client.ask(vtp.Set(b"k", b"1")) == vtp.Ok()


def test_a_removal_that_would_lose_the_quorum_is_refused(tmp_path: Path) -> None:
    with ClusterProcesses(tmp_path, *TIMES) as cluster:
        leader = cluster.wait_for_leader()
        dead, alive = (name for name in cluster.nodes if name != leader)
        cluster.wait_until_current(alive)
        cluster.nodes[dead].kill()
        with cluster.admin(leader) as client:
            # Immediately: the dead node has been idle for less than an election timeout.
            assert f"{dead} cannot be reached" in client.ask(vtp.ClusterRemove(alive)).message
            assert client.ask(vtp.ClusterRemove(dead)) == vtp.Ok()


def test_a_restarted_member_serves_nothing_older_than_what_it_knew_as_committed(tmp_path) -> None:
    with ClusterProcesses(tmp_path, *TIMES, count=1) as cluster:
        with cluster.admin(cluster.wait_for_leader()) as client:
            for _ in range(300):
                client.ask_all([vtp.Incr(b"k")] * 1000)
            # With this entry the log notes that those before it are committed.
            assert client.ask(vtp.Set(b"last", b"1")) == vtp.Ok()
        cluster.nodes["n1"].kill()
        node = cluster.start("n1", "--disable-auth")
        node.wait_until_listening()
        with node.client() as client:
            assert client.ask(vtp.Get(b"k")) == vtp.Value(b"300000")


def test_clients_skip_a_node_that_does_not_know_their_user_yet(tmp_path: Path) -> None:
    with ClusterProcesses(tmp_path, *TIMES, count=1) as cluster:
        with cluster.admin(cluster.wait_for_leader()) as client:
            made = [vtp.CreateUser("ada", "correct-horse-1"), vtp.GrantRole("admin", "ada")]
            assert client.ask_all(made) == [vtp.Ok()] * 2
        hosts = f"{cluster.add('n2')},127.0.0.1:{cluster.nodes['n1'].address[1]}"
        url = f"vaylix://ada:correct-horse-1@{hosts}"
        with blocking.connect(url) as client:
            assert client.incr("k") == 1

        async def count() -> int:
            async with await connect(url) as client:
                return await client.incr("k")

        assert asyncio.run(count()) == 2


# Leaders keep no log for a member that lags, and a write to a file waits at a pipe that exists.
SLOW_DISK = """
import contextlib, functools, os, pathlib, vaylix_storage as storage
from vaylix_storage import SnapshotWriter
from vaylix_storage.logical_backup import BackupFile

def held(*arguments, write={write}):
    with contextlib.suppress(FileNotFoundError):
        pathlib.Path(__file__).with_name("pipe").read_bytes()
    return write(*arguments)

{write} = held
storage.RetentionPolicy = functools.partial(storage.RetentionPolicy, follower_bytes_max=0)
"""


@pytest.mark.parametrize(
    ("command", "write"),
    [
        (vtp.BackupTo("b.json"), "BackupFile.append"),
        (vtp.Save(), "SnapshotWriter.add"),
        (vtp.Save(), "SnapshotWriter.finish"),
    ],
)
def test_an_installed_snapshot_ends_an_iteration_and_no_session(
    tmp_path, monkeypatch, command, write
):
    (tmp_path / "sitecustomize.py").write_text(SLOW_DISK.format(write=write))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    keys, pipe = {b"%d" % number for number in range(50)}, tmp_path / "pipe"
    flags = (*TIMES, "--follower-mode=redirect", "--wal-retain-segments=0", "--snapshot-retain=1")
    with (
        ClusterProcesses(tmp_path, *flags, count=1) as cluster,
        cluster.admin(cluster.wait_for_leader()) as writer,
    ):
        writer.ask_all([vtp.Set(key, b"old") for key in keys])
        cluster.add("replica", upstream="n1")
        with cluster.admin("replica") as reader, cluster.admin("replica") as saver:
            wait_until(lambda: reader.ask(vtp.DbSize()) == vtp.CountReply(50))
            assert reader.ask(vtp.PauseReplication()) == vtp.Ok()
            changes = [vtp.Set(b"0", b"new"), vtp.CreateRole("new"), vtp.Save()]
            assert writer.ask_all(changes) == [vtp.Ok()] * 3
            page = reader.ask(vtp.Scan(0))
            # A paused node writes a dump only in maintenance.
            assert reader.ask(vtp.MaintenanceOn()) == vtp.Ok()
            os.mkfifo(pipe)
            saver.send([command])
            with pipe.open("w"):
                pipe.unlink()
                assert reader.ask(vtp.ResumeReplication()) == vtp.Ok()
                wait_until(lambda: reader.ask(vtp.Get(b"0")) == vtp.Value(b"new"))
            refusal = saver.receive()
            assert refusal.code == "SRV-037"
            assert "try again" in refusal.message
            assert not list((tmp_path / "replica" / "backups").iterdir())
            assert "snapshot_failed" not in str(cluster.health("replica"))
            assert saver.ask(command) == vtp.Ok()
            assert "new" in str(reader.ask(vtp.ShowRoles()))
            found = list(page.keys)
            while page.cursor:
                page = reader.ask(vtp.Scan(page.cursor))
                found += page.keys
            assert sorted(found) == sorted(keys)


@pytest.mark.parametrize("phase", ["catching_up", "snapshot_sync"])
def test_a_follower_counts_its_lag_from_the_commit_of_the_leader(tmp_path, monkeypatch, phase):
    def progress():
        found = fields(reader.ask(vtp.ShowReplication()))
        return found["follower_phase"], found["follower_lag_entries"]

    (tmp_path / "sitecustomize.py").write_text(SLOW_DISK.format(write="os.fdatasync"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    flags, pipe = (*TIMES, "--wal-retain-segments=0", "--snapshot-retain=1"), tmp_path / "pipe"
    with (
        ClusterProcesses(tmp_path, *flags, count=1) as cluster,
        cluster.admin(cluster.wait_for_leader()) as writer,
    ):
        cluster.add("replica", upstream="n1")
        wait_until(lambda: cluster.health("replica").get("follower_phase") == "streaming")
        with cluster.admin("replica") as reader:
            assert reader.ask(vtp.PauseReplication()) == vtp.Ok()
            assert progress() == ("paused", "none")
            # More than a leader sends to a follower that confirms nothing.
            for _ in range(60):
                assert writer.ask(vtp.Set(b"k", bytes(250_000))) == vtp.Ok()
            if phase == "snapshot_sync":
                assert writer.ask(vtp.Save()) == vtp.Ok()
            os.mkfifo(pipe)
            assert reader.ask(vtp.ResumeReplication()) == vtp.Ok()
            with pipe.open("w"):
                try:
                    wait_until(lambda: (now := progress())[0] == phase and int(now[1]) >= 60)
                finally:
                    pipe.unlink()
            wait_until(lambda: progress() == ("streaming", "0"))
