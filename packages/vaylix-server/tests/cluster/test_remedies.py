"""The remedies about members, followed as a message or the manual gives them.

Each test ends with a look at the data of every node. `tests/support/cluster_recipes.py` runs the
blocks of the guide, with three voters.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, LocalNode, lose_messages, stop_all, until
from support.remedies import (
    address_of,
    corrupt,
    join,
    printed,
    restart,
    send,
    write_and_agree,
)
from vaylix_node.internal.members import membership
from vaylix_node.internal.network import peers
from vaylix_replication.messages import Append
from vaylix_server.cli import tools
from vaylix_server.cluster.monitors import data_check, view
from vaylix_server.errors import StartupError
from vaylix_server.testing import free_ports

pytestmark = pytest.mark.long

PAGE = (Path(__file__).parents[4] / "docs/reference/cluster-behaviour.md").read_text("utf-8")
COMPARED = {"data_check_interval_seconds": 1}
ALONE = {"cluster_peers": "", "replication_role": "leader"}


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(view, "_SEND_INTERVAL_MS", 100)
    monkeypatch.setattr(data_check, "UNDECIDED_SECONDS", 0)
    monkeypatch.setattr(peers, "REFUSAL_DELAY_SECONDS", 0.01)


async def shown(node, command, field, phrase):
    """Return a field of a report, once it has this phrase."""

    async def find():
        text = (await node.fields(command)).get(field, "")
        return phrase in text and text

    return await until(find)


async def reason(node, phrase):
    return await shown(node, vtp.Health(), "reason", phrase)


async def written(cluster):
    """Return the nodes, the leader first, once all have the key `k`."""
    nodes = await cluster.roles()
    assert await nodes[0].ask(vtp.Set(b"k", b"good")) == vtp.Ok()
    await check_data(cluster, voters=len(nodes))
    return nodes


async def check_data(cluster, *, voters):
    """Check that the cluster takes a write, and that each node that runs has all data."""
    leader, *_ = nodes = await cluster.roles()
    count = await leader.ask(vtp.Incr(b"n"))

    async def is_complete():
        expected = [vtp.Value(b"%d" % count.value), vtp.Value(b"good")]
        found = [await each.client.ask_all([vtp.Get(b"n"), vtp.Get(b"k")]) for each in nodes]
        fields = await leader.fields(vtp.ShowCluster())
        votes = [fields[key] for key in fields if key.endswith(".voter")]
        counts = (len(votes), votes.count("true"))
        return found == [expected] * len(nodes) and counts == (len(nodes), voters)

    await until(is_complete)


async def start_empty(node, text=""):
    """Restart a node with an empty directory, and with the role that a remedy names."""
    await node.stop()
    shutil.rmtree(node.settings.data_dir)
    for role in re.findall(r"--replication-role (\w+)", text):
        node.settings = replace(node.settings, replication_role=role)
    await node.start()


async def run_at_leader(cluster, node, lines):
    """Send commands about a node to the leader of the others."""
    assert lines
    for line in lines:
        leader, *_ = await cluster.roles([each for each in cluster.nodes if each is not node])
        assert await send(leader, line.replace("HOST:PORT", address_of(node))) == vtp.Ok(), line


def tool(line, *flags):
    """Run a command of `vaylix` that a remedy quotes; return its output."""
    _, group, *words = line.split()
    done = CliRunner().invoke(getattr(tools, group), [*words, *flags])
    assert done.exit_code == 0, done.output
    return done.output


def quoted_tool(text):
    return re.search(r"`(vaylix [a-z ]+)`", text)[1]


async def recover(node, text):
    await node.stop()
    tool(quoted_tool(text), f"--data-dir={node.settings.data_dir}", "--yes")
    await node.start()


async def refusal_to_start(node):
    with pytest.raises(StartupError) as refused:
        await node.start()
    return str(refused.value)


# Data that differ


async def replace_voter(cluster, leader, node, text):
    assert "while it runs, send CLUSTER REMOVE" in text
    removal, addition = printed(text)
    assert await send(leader, removal) == vtp.Ok()
    await start_empty(node, text)
    await run_at_leader(cluster, node, [addition])


def compare_dumps(nodes, directory):
    """Run the command of the manual on a dump of each of two nodes; return what it prints."""
    (command,) = re.findall(r"`(diff <\(.*?)`", PAGE)
    for name, node in zip(("a.json", "b.json"), nodes, strict=True):
        shutil.copy(node.settings.backup_directory / "check.json", directory / name)
    command = command.replace("python3", shlex.quote(sys.executable))
    done = subprocess.run(
        [shutil.which("bash"), "-c", command], cwd=directory, capture_output=True, check=False
    )
    return done.stdout


@pytest.mark.parametrize("wrong", [0, 1], ids=["leader", "follower"])
async def test_one_of_two_voters_that_differ_is_found_and_replaced(tmp_path, wrong):
    async with LocalCluster(tmp_path, 1, follower_mode="serve", **COMPARED) as cluster:
        # As the guide grows a cluster, the first node would bootstrap again on an empty directory.
        first = cluster.nodes[0]
        await restart(first, **ALONE)
        await cluster.roles()
        await join(first, "b", address_of(await cluster.add("b")))
        nodes = await cluster.roles()
        await write_and_agree(first, *nodes)
        corrupt(bad := nodes[wrong])
        text = await reason(bad, "compare dumps")
        for node in nodes:
            assert await send(node, re.search(r"`(BACKUP TO \S+)`", PAGE)[1]) == vtp.Ok()
        assert b"YmFk" in compare_dumps(nodes, tmp_path), "the wrong value, in base64"
        await replace_voter(cluster, nodes[0], bad, text)
        await check_data(cluster, voters=2)
        await write_and_agree((await cluster.roles())[0], *nodes)


async def test_a_voter_that_has_diverged_is_replaced_while_another_is_down(tmp_path):
    async with LocalCluster(tmp_path, **COMPARED) as cluster:
        leader, bad, down = await cluster.roles()
        await write_and_agree(leader, *cluster.nodes)
        corrupt(bad)
        text = await reason(bad, "majority, since")
        await down.stop()
        refusal = await send(leader, printed(text)[0])
        assert (
            f"{down.name} cannot be reached; bring that back, or remove it first" in refusal.message
        )
        assert await send(leader, f"CLUSTER REMOVE {down.name}") == vtp.Ok()
        await replace_voter(cluster, leader, bad, text)
        await check_data(cluster, voters=2)


@pytest.mark.parametrize("voters", [1, 2])
async def test_a_read_replica_that_differs_is_replaced_and_gets_no_vote(tmp_path, voters):
    async with LocalCluster(tmp_path, voters, **COMPARED) as cluster:
        leader, *_ = await cluster.roles()
        replica = await cluster.add("r", replication_upstream=address_of(leader))
        await write_and_agree(leader, *cluster.nodes)
        corrupt(replica)
        text = await reason(replica, "restart this read replica with an empty directory")
        assert printed(text) == []
        await start_empty(replica)
        await check_data(cluster, voters=voters)


async def test_the_check_is_overruled_by_deleting_its_file(tmp_path):
    async with LocalCluster(tmp_path, **COMPARED) as cluster:
        leader, bad, _ = await cluster.roles()
        await write_and_agree(leader, *cluster.nodes)
        corrupt(bad)
        await reason(bad, "majority, since")
        assert await leader.ask(vtp.Set(b"k", b"good")) == vtp.Ok()
        (bad.settings.data_dir / re.search(r"The file `(data-\S+)`", PAGE)[1]).unlink()
        await restart(bad)
        await check_data(cluster, voters=3)


# Lost directories


async def replace_lost(cluster, node, text):
    """Follow a remedy that names the commands, and a recovery if there is no majority."""
    others = [each for each in cluster.nodes if each is not node]
    lines = printed(text)
    if len(others) == 1:
        await recover(others[0], text)
        if "instead of the removal" in text:
            lines = [line for line in lines if "REMOVE" not in line]
    await run_at_leader(cluster, node, lines)
    await check_data(cluster, voters=len(cluster.nodes))


async def replace_stopped(cluster, node, text=""):
    """Replace a node as the guide does, for a remedy that names no command."""
    await start_empty(node)
    steps = f"CLUSTER REMOVE {node.name}, CLUSTER JOIN {node.name} HOST:PORT"
    await replace_lost(cluster, node, f"{text} {steps}")


@pytest.mark.parametrize("voters", [2, 3])
@pytest.mark.parametrize("source", ["SHOW CLUSTER", "HEALTH", "fence"])
async def test_a_voter_that_has_lost_its_directory_is_replaced(tmp_path, source, voters):
    async with LocalCluster(tmp_path, voters) as cluster:
        other, lost, *_ = await written(cluster)
        if source == "fence":
            lost.settings = replace(
                lost.settings, replication_election_timeout_max_ms=3000, **ALONE
            )
        await start_empty(lost)
        if source == "SHOW CLUSTER":
            text = await shown(other, vtp.ShowCluster(), "warning", "lost its data directory")
        elif source == "HEALTH":
            text = await shown(lost, vtp.Health(), "emptied", "another data directory")
        else:
            text = await reason(lost, "directory_lost")
        await replace_lost(cluster, lost, text)


async def test_a_read_replica_that_has_lost_its_directory_is_not_to_be_removed(tmp_path):
    async with LocalCluster(tmp_path, 1) as cluster:
        (leader,) = await written(cluster)
        replica = await cluster.add("r", replication_upstream=address_of(leader))
        await check_data(cluster, voters=1)
        # Its upstream does not answer, so the replica stays in this state.
        replica.settings = replace(
            replica.settings, replication_upstream=f"127.0.0.1:{free_ports(1)[0]}"
        )
        await start_empty(replica)
        warning = await shown(leader, vtp.ShowCluster(), "warning", "lost its data directory")
        assert (printed(warning), "--replication-upstream" in warning) == ([], True)
        await shown(replica, vtp.Health(), "emptied", "a read replica rejoins by itself")
        await restart(replica, replication_upstream=address_of(leader))
        await check_data(cluster, voters=1)


@pytest.mark.parametrize("voters", [2, 3])
async def test_a_second_cluster_is_replaced_by_an_empty_node(tmp_path, voters):
    async with LocalCluster(tmp_path, voters) as cluster:
        second, *others = await written(cluster)
        await stop_all(others)
        second.settings = replace(second.settings, **ALONE)
        await start_empty(second)
        await second.wait_for(role="leader", ready="true")
        assert await second.ask(vtp.Set(b"k", b"other")) == vtp.Ok()
        for node in others:
            await node.start()
        text = await reason(second, "second_cluster")
        await start_empty(second, text)
        await replace_lost(cluster, second, f"{text} CLUSTER JOIN {second.name} HOST:PORT")


async def test_an_unreadable_cluster_state_is_restored(tmp_path):
    async with LocalCluster(tmp_path, 2) as cluster:
        _, node, *_ = await written(cluster)
        await node.stop()
        path = node.settings.data_dir / "cluster-state.json"
        content = path.read_bytes()
        path.write_text("{")
        assert "restore the file, or replace this node" in await refusal_to_start(node)
        path.write_bytes(content)
        await node.start()
        await check_data(cluster, voters=2)


async def test_a_cluster_state_of_another_directory_is_restored_or_its_node_replaced(tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        leader, node, _ = await written(cluster)
        path = node.settings.data_dir / "cluster-state.json"
        for is_restored in (True, False):
            await node.stop()
            content = path.read_bytes()
            shutil.copy(leader.settings.data_dir / path.name, path)
            assert "restore it, or replace the node" in await refusal_to_start(node)
            if is_restored:
                path.write_bytes(content)
                await node.start()
                await check_data(cluster, voters=3)
            else:
                await replace_stopped(cluster, node)


async def test_an_unreadable_fence_is_deleted_only_if_its_reason_has_ended(tmp_path):
    async with LocalCluster(tmp_path, 2) as cluster:
        fenced, node = await written(cluster)
        await stop_all(cluster.nodes)
        mistake = replace(node.settings, data_dir=tmp_path / "mistake")
        shutil.copytree(node.settings.data_dir, mistake.data_dir)
        tool("vaylix cluster recover", f"--data-dir={mistake.data_dir}", "--yes")
        witness = LocalNode(mistake, ())
        await witness.start()
        try:
            await fenced.start()
            await reason(fenced, "superseded_by_recovery")
            await fenced.stop()
            (path := fenced.settings.data_dir / "fence.json").write_text("{")
            assert "delete the file only if" in await refusal_to_start(fenced)
            # Too early: the node is fenced again.
            path.unlink()
            await fenced.start()
            await reason(fenced, "superseded_by_recovery")
        finally:
            await witness.stop()
        path.unlink()
        await restart(fenced)
        await node.start()
        await check_data(cluster, voters=2)


async def test_a_node_with_an_unreadable_divergence_is_replaced_or_loses_the_file(tmp_path):
    async with LocalCluster(tmp_path, **COMPARED) as cluster:
        leader, bad, good = await cluster.roles()
        await write_and_agree(leader, *cluster.nodes)
        corrupt(bad)
        await reason(bad, "majority, since")
        for node in (bad, good):
            await node.stop()
            has_diverged = "data_diverged" in node.output.getvalue()
            assert has_diverged == (node is bad)
            (path := node.settings.data_dir / "data-diverged.json").write_text("{")
            text = await refusal_to_start(node)
            assert "replace the node if its earlier log reports data_diverged; otherwise" in text
            if has_diverged:
                await replace_stopped(cluster, node)
            else:
                path.unlink()
                await node.start()
                await check_data(cluster, voters=3)


@pytest.mark.parametrize("voters", [1, 2, 3])
async def test_a_node_whose_log_has_lost_the_secret_is_replaced_or_recovered(tmp_path, voters):
    async with LocalCluster(tmp_path, voters) as cluster:
        *_, node = await written(cluster)
        await node.stop()
        # No entry of the log has the secret of a cluster with this id.
        path = node.settings.data_dir / "cluster-state.json"
        state = json.loads(path.read_bytes()) | {"group_id": "other", "secret": ""}
        path.write_text(json.dumps(state))
        text = await refusal_to_start(node)
        assert "remove the node from the cluster and let it join with an empty directory" in text
        if voters == 1:
            await recover(node, text)
            await check_data(cluster, voters=1)
        else:
            await replace_stopped(cluster, node, text)


# Recoveries, removals and copies


@pytest.mark.parametrize("voters", [2, 3])
async def test_the_node_with_the_most_entries_is_recovered_and_the_others_join(tmp_path, voters):
    async with LocalCluster(tmp_path, voters) as cluster:
        *_, last = nodes = await written(cluster)
        if voters == 3:
            await last.stop()
        assert await nodes[0].ask(vtp.Set(b"newest", b"1")) == vtp.Ok()
        await stop_all(nodes)
        await last.start()

        async def refusal():
            message = (await last.ask(vtp.PromoteFollower())).message
            return "try again later" not in message and message

        text = await until(refusal)
        await last.stop()
        advice = tool(quoted_tool(text), f"--data-dir={last.settings.data_dir}")

        def newest_sequence(node):
            output = tool(quoted_tool(advice), f"--data-dir={node.settings.data_dir}")
            return int(re.search(r"newest_sequence=(\d+)", output)[1])

        best = max(reversed(nodes), key=newest_sequence)
        await recover(best, text)
        for node in nodes:
            if node is not best:
                await node.start()
                await start_empty(node, await reason(node, "superseded_by_recovery"))
                await best.wait_for(role="leader", ready="true")
                await join(best, node.name, address_of(node))
        await check_data(cluster, voters=voters)
        assert await last.ask(vtp.Get(b"newest")) == vtp.Value(b"1")


async def test_a_removed_node_and_a_copy_join_with_empty_directories(tmp_path):
    async with LocalCluster(tmp_path, 2) as cluster:
        _, original = await written(cluster)
        await original.stop()
        shutil.copytree(original.settings.data_dir, tmp_path / "copy")
        await original.start()
        leader, _ = await cluster.roles()
        (port,) = free_ports(1)
        own = {"cluster_peers": "", "replication_role": "follower", "port": port}
        twin = LocalNode(replace(original.settings, data_dir=tmp_path / "copy", **own), ())
        cluster.nodes.append(twin)
        await twin.start()
        text = await reason(twin, "directory_copied")
        assert "under a --node-id of its own" in text
        twin.name, twin.settings = "c", replace(twin.settings, node_id="c")
        await start_empty(twin, text)
        await join(leader, "c", address_of(twin))
        await check_data(cluster, voters=3)

        assert await leader.ask(vtp.ClusterRemove("c")) == vtp.Ok()
        await twin.wait_for_line("stop it, and destroy its directory")
        await start_empty(twin)
        await join(leader, "c", address_of(twin))
        await check_data(cluster, voters=3)


async def test_the_copy_of_a_lost_cluster_begins_a_new_one(tmp_path):
    async with LocalCluster(tmp_path / "old", 2) as old:
        source, _ = await written(old)
        await check_data(old, voters=2)
    tool(
        "vaylix storage copy",
        f"--data-dir={source.settings.data_dir}",
        f"--target-dir={tmp_path}/a",
    )
    cluster = LocalCluster(tmp_path / "new", 2)
    first, second = cluster.nodes
    directory = first.settings.data_dir
    first.settings = replace(first.settings, data_dir=tmp_path / "a")
    text = await refusal_to_start(first)
    inspected = tool("vaylix pitr inspect", f"--data-dir={tmp_path}/a")
    last = re.search(r"latest_sequence=(\d+)", inspected)[1]
    directory.parent.mkdir()
    flags = (f"--source-dir={tmp_path}/a", f"--target-dir={directory}", f"--to-sequence={last}")
    assert 'see "A cluster from a copy" in docs/guide/cluster.md' in text
    tool("vaylix pitr restore", *flags)
    first.settings = replace(first.settings, data_dir=directory, cluster_peers="")
    async with cluster:
        assert await first.ask(vtp.Get(b"k")) == vtp.Value(b"good")
        await restart(first, **ALONE)
        await first.wait_for(role="leader", ready="true")
        await join(first, second.name, address_of(second))
        await check_data(cluster, voters=2)


async def test_a_removal_that_waits_for_a_new_member_names_that_member(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path, 2) as cluster:
        leader, other = await written(cluster)
        new = await cluster.add("c")
        lose_messages(monkeypatch, new, lambda message: isinstance(message, Append))
        assert await leader.ask(vtp.ClusterJoin("c", address_of(new))) == vtp.Ok()
        with monkeypatch.context() as patch:
            patch.setattr(membership, "CHANGE_TIMEOUT_SECONDS", 0.3)
            text = (await leader.ask(vtp.ClusterRemove(other.name))).message
        assert "the members are not changed" in text
        for name in (re.search(r"or remove (\w+) first", text)[1], other.name):
            assert await leader.ask(vtp.ClusterRemove(name)) == vtp.Ok()
        await stop_all([new, other])
        await check_data(cluster, voters=1)


# Addresses and disks


async def test_one_of_two_voters_moves_with_new_flags_on_both(tmp_path):
    async with LocalCluster(tmp_path, 2) as cluster:
        kept, moved = await written(cluster)
        await moved.stop()
        moved.settings = replace(moved.settings, port=free_ports(1)[0])
        addresses = ",".join(f"{node.name}@{address_of(node)}" for node in cluster.nodes)
        for node in (moved, kept):
            await restart(node, cluster_peers=addresses)
        await check_data(cluster, voters=2)
        await shown(
            kept, vtp.ShowCluster(), f"member.{moved.name}.advertise_addr", address_of(moved)
        )


async def test_a_log_with_damaged_history_is_repaired(tmp_path):
    settings = {"wal_segment_size_bytes": 4096, "wal_retain_segments": 100}
    async with LocalCluster(tmp_path, 1, **settings) as cluster:
        (leader,) = await written(cluster)
        for _ in range(6):
            assert await leader.ask(vtp.Set(b"filler", os.urandom(3000))) == vtp.Ok()
        assert await leader.ask(vtp.Save()) == vtp.Ok()
        await leader.stop()
        segment = sorted(leader.settings.data_dir.glob("wal/[0-9]*.wal"))[-2]
        segment.write_bytes(segment.read_bytes()[:-50] + bytes(50))
        await leader.start()
        await cluster.roles()
        await join(leader, "b", address_of(await cluster.add("b")))
        text = await reason(leader, "log_damaged")
        await leader.stop()
        tool(quoted_tool(text), f"--data-dir={leader.settings.data_dir}", "--yes")
        await leader.start()
        await check_data(cluster, voters=2)
        await leader.wait_for(status="ready")
