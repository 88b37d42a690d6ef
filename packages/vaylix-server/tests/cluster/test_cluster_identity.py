"""Nodes that must not serve: wiped, removed, copied, or left behind by a recovery."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import QUICK, LocalCluster, LocalNode, stop_all, until
from support.nodes import lose_state
from vaylix_node.internal.network import peers
from vaylix_server.app import housekeeping
from vaylix_server.cli.tools.cluster import cluster as cluster_tool
from vaylix_server.cli.tools.pitr import pitr
from vaylix_server.errors import StartupError
from vaylix_server.testing import free_ports

# For a node without peers, which cannot lose an election.
ALONE = {"replication_election_timeout_min_ms": 150, "replication_election_timeout_max_ms": 160}
PATIENT = {"replication_election_timeout_max_ms": 3000}


@pytest.fixture(autouse=True)
def _quick_ticks_and_refusals(monkeypatch) -> None:
    monkeypatch.setattr(housekeeping, "CLUSTER_TICK_SECONDS", 0.0)
    monkeypatch.setattr(peers, "REFUSAL_DELAY_SECONDS", 0.01)


@asynccontextmanager
async def machines(tmp_path):
    """Yield a function that starts a node, by default one that waits for CLUSTER JOIN."""
    nodes = []
    async with AsyncExitStack() as running:
        running.push_async_callback(stop_all, nodes)

        async def start_node(name, **settings):
            (port,) = free_ports(1)
            usual = {
                "node_id": name,
                "port": port,
                "data_dir": tmp_path / name,
                "replication_role": "follower",
                "replication_advertise_addr": f"127.0.0.1:{port}",
            }
            node = LocalNode(replace(QUICK, **usual | settings), ())
            nodes.append(node)
            await node.start()
            return node

        yield start_node


def address(node) -> str:
    return f"127.0.0.1:{node.settings.port}"


async def wait_for_value(node, value: bytes) -> None:
    async def has_it():
        return await node.ask(vtp.Get(b"k")) == vtp.Value(value)

    await until(has_it)


async def write(leader, value: bytes, *others) -> None:
    await leader.wait_for(role="leader", ready="true")
    assert await leader.ask(vtp.Set(b"k", value)) == vtp.Ok()
    for node in others:
        await wait_for_value(node, value)


async def join(leader, node) -> None:
    assert await leader.ask(vtp.ClusterJoin(node.name, address(node))) == vtp.Ok()

    async def votes():
        return (await leader.fields(vtp.ShowCluster()))[f"member.{node.name}.voter"] == "true"

    await until(votes)


async def wipe(node) -> None:
    await node.stop()
    shutil.rmtree(node.settings.data_dir)


async def restart(node, **settings) -> None:
    await node.stop()
    node.settings = replace(node.settings, **settings)
    await node.start()


async def assert_fenced(node, reason: str) -> None:
    """Wait for the reason in the log; then HEALTH has it, and no data are served."""
    await node.wait_for_line(f"{reason}: ")
    health = await node.health()
    assert (health["ready"], health["role"]) == ("false", "follower")
    assert reason in health["reason"]
    for command in (vtp.Get(b"k"), vtp.Set(b"k", b"x"), vtp.BackupTo("b.json")):
        reply = await node.ask(command)
        assert isinstance(reply, vtp.ErrorReply), command
        assert reply.code == "SRV-037"


def recover(directory) -> str:
    result = CliRunner().invoke(cluster_tool, ["recover", f"--data-dir={directory}", "--yes"])
    assert result.exit_code == 0, result.output
    return result.output


def copy(node, target):
    return shutil.copytree(node.settings.data_dir, target, ignore=shutil.ignore_patterns("*.sock"))


async def grow(start, *names):
    """Return the node `a`, which has bootstrapped alone, and those that have joined it."""
    first = await start("a", replication_role="leader")
    others = [await start(name) for name in names]
    await write(first, b"1")
    for node in others:
        await join(first, node)
    await write(first, b"2", *others)
    return first, *others


def secrets_of(node) -> set[bytes]:
    return set(node.server.services.cluster._store.state.secrets)


async def has_dropped(node, secrets: set[bytes]) -> bool:
    return not secrets & secrets_of(node)


async def leader_of(*nodes):
    async def find():
        for node in nodes:
            if {"role": "leader", "ready": "true"}.items() <= (await node.health()).items():
                return node
        return None

    return await until(find)


@pytest.mark.long
async def test_a_wiped_first_node_starts_no_second_cluster_and_can_join_again(tmp_path) -> None:
    async with machines(tmp_path) as start:
        a, b, c = await grow(start, "b", "c")
        await wipe(a)
        await restart(a, **PATIENT)
        await assert_fenced(a, "directory_lost")
        assert not (a.settings.data_dir / "cluster-state.json").exists()
        leader = await leader_of(b, c)
        assert await leader.ask(vtp.ClusterRemove("a")) == vtp.Ok()
        # Nobody dials it now, so it has to remember.
        await restart(a)
        await assert_fenced(a, "directory_lost")
        await join(leader, a)
        await wait_for_value(a, b"2")
        await restart(a)
        await a.wait_for(ready="true")


@pytest.mark.medium
async def test_a_second_cluster_stops_serving_when_the_first_one_reaches_it(tmp_path) -> None:
    async with machines(tmp_path) as start:
        a, b = await grow(start, "b")
        await wipe(a)
        await b.stop()
        a.settings = replace(a.settings, **ALONE)
        await a.start()
        await write(a, b"lost")
        await b.start()
        await assert_fenced(a, "second_cluster")
        await b.stop()
        await restart(a)
        await assert_fenced(a, "second_cluster")


@pytest.mark.medium
@pytest.mark.parametrize("difference", ["password", "data", "recovery"])
async def test_a_single_node_keeps_serving_if_it_is_exempt_or_the_caller_has_no_proof(
    tmp_path, difference
) -> None:
    async with machines(tmp_path) as start:
        a, b = await grow(start, "b")
        await wipe(a)
        await b.stop()
        a.settings = replace(a.settings, **ALONE)
        if difference == "data":
            await restart(a, replication_role="standalone")
            assert await a.ask(vtp.Set(b"k", b"restored")) == vtp.Ok()
        password = "another" if difference == "password" else QUICK.password
        await restart(a, replication_role="leader", password=password)
        await write(a, b"3")
        if difference == "recovery":
            await a.stop()
            recover(a.settings.data_dir)
            await a.start()
        await b.start()
        await a.wait_for_line("belongs to another cluster")
        await write(a, b"4")


@pytest.mark.long
async def test_old_members_stop_serving_when_they_reach_the_recovered_node(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        a, b, c = await cluster.roles()
        await write(a, b"old", b, c)
        await stop_all(cluster.nodes)
        assert "destroy the directories" in recover(a.settings.data_dir)
        await b.start()
        await c.start()
        await leader_of(b, c)
        await a.start()
        for node in (b, c):
            await assert_fenced(node, "superseded_by_recovery")
        await write(a, b"new")
        await a.stop()
        for node in (b, c):
            await restart(node)
            await assert_fenced(node, "superseded_by_recovery")
        # The operator decides that the recovery was a mistake.
        for node in (b, c):
            (node.settings.data_dir / "fence.json").unlink()
            await restart(node)
        await wait_for_value(await leader_of(b, c), b"old")


@pytest.mark.long
async def test_a_recovery_drill_on_a_copy_dials_and_stops_no_member(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster, machines(tmp_path) as start:
        leader, source, other = await cluster.roles()
        await write(leader, b"1", source)
        # All of them, so that any caller at the address of the source is the drill.
        for node in (source, other, leader):
            await node.stop()
        recover(copy(source, tmp_path / "drill"))
        callers = []

        def on_call(_reader, writer):
            callers.append(writer)
            writer.close()

        async with await asyncio.start_server(on_call, "127.0.0.1", source.settings.port):
            drill = await start(source.name, data_dir=tmp_path / "drill")
            await write(drill, b"drill")
            assert callers == []
        for node in (leader, other, source):
            await node.start()
        leader, source, other = await cluster.roles()
        await write(leader, b"2", source, other)
        assert drill.server.services.cluster._peers.addresses == {}


@pytest.mark.long
async def test_a_node_that_was_removed_while_it_was_down_says_so(tmp_path) -> None:
    """Meanwhile the secret has changed, and the only member that runs has restarted."""
    async with LocalCluster(tmp_path) as cluster, machines(tmp_path) as start:
        leader, other, gone = await cluster.roles()
        await write(leader, b"1", gone)
        old_secrets = secrets_of(gone)
        await gone.stop()
        newer = await start("newer")
        await join(leader, newer)
        for name in ("newer", gone.name):
            assert await leader.ask(vtp.ClusterRemove(name)) == vtp.Ok()
        await assert_fenced(newer, "removed_from_cluster")
        for node in (leader, other):
            await until(partial(has_dropped, node, old_secrets))
        await leader.stop()
        await restart(other)
        await gone.start()
        await assert_fenced(gone, "removed_from_cluster")
        assert (await gone.health())["reason"] == "removed_from_cluster"


@pytest.mark.medium
async def test_a_read_replica_that_has_lost_its_directory_rejoins_by_itself(tmp_path) -> None:
    async with machines(tmp_path) as start:
        leader = await start("a", replication_role="leader")
        await write(leader, b"1")
        replica = await start("r", replication_upstream=address(leader))
        await wait_for_value(replica, b"1")
        await wipe(replica)
        await replica.start()
        await write(leader, b"2", replica)
        assert (await leader.fields(vtp.ShowCluster()))["member.r.voter"] == "false"
        # A namesake does not displace one that runs.
        namesake = await start(
            "r", replication_upstream=address(leader), data_dir=replica.settings.data_dir / "other"
        )
        await leader.wait_for_line("choose another --node-id")
        await write(leader, b"3", replica)
        assert (await namesake.health())["ready"] == "false"


@pytest.mark.medium
async def test_a_copy_of_a_member_is_recognised_and_told_to_begin_empty(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster, machines(tmp_path) as start:
        leader, original, _ = await cluster.roles()
        await write(leader, b"1", original)
        await original.stop()
        copied = copy(original, tmp_path / "copied")
        await original.start()

        with pytest.raises(StartupError, match=f"member {original.name} .* or a copy") as renamed:
            await start("n4", data_dir=copied)
        twin = await start(original.name, data_dir=copied)
        await assert_fenced(twin, "directory_copied")
        await write(leader, b"2", original)
        await twin.stop()
        (copied / "cluster-state.json").unlink()
        with pytest.raises(StartupError, match="data from a member of a cluster") as stateless:
            await start("n4", data_dir=copied)
        for advice in (str(renamed.value), str(stateless.value), twin.output.getvalue()):
            assert "empty directory" in advice
            assert "--replication-role leader" not in advice
            assert "cluster recover" not in advice


@pytest.mark.medium
async def test_a_recovery_that_ends_in_a_snapshot_names_how_to_start_it(tmp_path) -> None:
    async with machines(tmp_path) as start:
        leader = await start("a", replication_role="leader", **ALONE)
        await write(leader, b"1")
        assert await leader.ask(vtp.Save()) == vtp.Ok()
        await leader.stop()
        (snapshot,) = (tmp_path / "a" / "snapshots").iterdir()
        target = tmp_path / "restored"
        flags = [f"--source-dir={tmp_path / 'a'}", f"--target-dir={target}"]
        done = CliRunner().invoke(pitr, ["restore", *flags, f"--to-sequence={snapshot.stem}"])
        assert done.exit_code == 0, done.output
        with pytest.raises(StartupError, match='see "Grow a server into a cluster"'):
            await start("b", data_dir=target)
        await wait_for_value(await start("c", data_dir=target, replication_role="leader"), b"1")


@pytest.mark.medium
async def test_a_copy_of_a_read_replica_does_not_displace_the_original(tmp_path) -> None:
    async with machines(tmp_path) as start:
        leader = await start("a", replication_role="leader")
        await write(leader, b"1")
        replica = await start("r", replication_upstream=address(leader))
        await wait_for_value(replica, b"1")
        await replica.stop()
        copied = copy(replica, tmp_path / "copied")
        await replica.start()
        twin = await start("r", replication_upstream=address(leader), data_dir=copied)
        await assert_fenced(twin, "directory_copied")
        await write(leader, b"2", replica)
        assert "has moved" not in leader.output.getvalue()


@pytest.mark.medium
async def test_a_wiped_node_is_recognised_with_a_password_that_was_set_since(tmp_path) -> None:
    async with machines(tmp_path) as start:
        login = vtp.Auth(QUICK.user, QUICK.password)
        a = await start("a", replication_role="leader", disable_auth=False)
        b = await start("b", disable_auth=False)
        assert await a.ask(login) == vtp.Ok()
        await write(a, b"1")
        await join(a, b)
        assert await a.ask(vtp.AlterUserPassword(QUICK.user, "a-new-password-1")) == vtp.Ok()
        assert await a.ask(vtp.Set(b"k", b"2")) == vtp.Ok()
        await wipe(a)
        await restart(a, password="a-new-password-1", **PATIENT)
        await a.wait_for_line("directory_lost: ")


async def test_a_member_may_be_renamed_in_its_flags_at_its_own_address(tmp_path) -> None:
    async with machines(tmp_path) as start:
        node = await start("a", replication_role="leader", **ALONE)
        await write(node, b"1")
        await restart(node, node_id="another-host-name")
        await wait_for_value(node, b"1")


async def test_a_damaged_fence_keeps_the_node_from_starting(tmp_path) -> None:
    async with machines(tmp_path) as start:
        node = await start("a")
        await node.stop()
        (node.settings.data_dir / "fence.json").write_text("{")
        with pytest.raises(StartupError, match=r"fence\.json says that this node must not serve"):
            await node.start()


@pytest.mark.medium
async def test_a_node_that_has_missed_the_bootstrap_joins_without_the_coordinator(
    tmp_path, monkeypatch
) -> None:
    lose_state(monkeypatch, "n3")
    async with LocalCluster(tmp_path, disable_auth=False) as cluster:
        first, second, third = cluster.nodes
        await write((await cluster.roles([first, second]))[0], b"1")
        await stop_all([first])
        monkeypatch.undo()
        await cluster.roles()
        await wait_for_value(third, b"1")
