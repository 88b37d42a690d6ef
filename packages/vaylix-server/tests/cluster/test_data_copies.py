"""A node that has received a snapshot is no witness until all voters have agreed with it."""

from dataclasses import replace

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, LocalNode, lose_messages, until
from support.nodes import until as until_true
from support.remedies import (
    SHORT_LOG,
    add_copy,
    address_of,
    corrupt,
    restart,
    send,
    write_and_agree,
)
from vaylix_server.cli import tools
from vaylix_server.cluster.monitors import data_check, reports, view

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(view, "_SEND_INTERVAL_MS", 100)
    monkeypatch.setattr(data_check, "UNDECIDED_SECONDS", 0)


async def until_undecided(cluster, node, others):
    """Write, and return the reason of a node that goes on serving after the next comparison."""
    leader, *_ = await cluster.roles()
    assert await leader.ask(vtp.Incr(b"n"))
    entry = (await leader.health())["last_applied_index"]
    check = node.server.services.cluster.status.data_check

    async def is_compared():
        health = await node.health()
        assert "a majority, since" not in health["reason"]
        newest = [each for each in check.digests if each.index >= int(entry)]
        is_complete = any(len(check._values_at(each)) == 3 for each in newest)
        return is_complete and f"those of {others} at" in health["reason"] and health["reason"]

    return await until(is_compared)


async def test_a_copy_does_not_outvote_the_right_node_also_after_a_restart(tmp_path):
    async with LocalCluster(tmp_path, 2, data_check_interval_seconds=1, **SHORT_LOG) as cluster:
        bad, right = await cluster.roles()
        await write_and_agree(bad, bad, right)
        corrupt(bad)
        copy = await add_copy(cluster, bad, "c")
        assert await copy.ask(vtp.Get(b"k")) == vtp.Value(b"bad")
        for _ in range(2):
            reason = await until_undecided(cluster, right, f"{copy.name} and {bad.name}")
            assert "c holds a copy" in reason
            await restart(copy)

        for node in (copy, bad):
            leader, *_ = await cluster.roles([bad, right])
            assert await send(leader, f"CLUSTER REMOVE {node.name}") == vtp.Ok()
        await right.wait_for(role="leader", status="ready")
        assert await right.ask(vtp.Get(b"k")) == vtp.Value(b"good")


async def test_health_names_a_copy_and_the_silent_voter_that_it_waits_for(tmp_path):
    async with LocalCluster(tmp_path, data_check_interval_seconds=1, **SHORT_LOG) as cluster:
        leader, other, silent = await cluster.roles()
        await write_and_agree(leader, leader, other, silent)
        assert await silent.ask(vtp.PauseReplication()) == vtp.Ok()
        copy = await add_copy(cluster, leader, "c")
        text = f"c holds a copy, which confirms nothing until it agrees with {silent.name}"
        for node in (leader, other, copy):
            await node.wait_for(data_unchecked=text, ready="true")
        await copy.wait_for(data_unchecked=text, status="ready", reason="none")

        assert await silent.ask(vtp.ResumeReplication()) == vtp.Ok()
        await write_and_agree(leader, leader, other, silent, copy)

        async def is_checked():
            return all(["data_unchecked" not in await node.health() for node in cluster.nodes])

        await until(is_checked)


async def test_a_copy_of_an_only_voter_does_not_outvote_its_read_replica(tmp_path):
    async with LocalCluster(tmp_path, 1, data_check_interval_seconds=1, **SHORT_LOG) as cluster:
        (bad,) = await cluster.roles()
        right = await cluster.add("r", replication_upstream=address_of(bad))
        await write_and_agree(bad, bad, right)
        corrupt(bad)
        await add_copy(cluster, bad, "c")
        for _ in range(2):
            await until_undecided(cluster, right, f"c and {bad.name}")
        assert await right.ask(vtp.Get(b"k")) == vtp.Value(b"good")


async def test_a_new_copy_waits_for_the_first_report_of_a_read_replica(tmp_path, monkeypatch):
    monkeypatch.setattr(reports, "_TIMEOUT_MS_MIN", 600_000)
    async with LocalCluster(tmp_path, 1, data_check_interval_seconds=1, **SHORT_LOG) as cluster:
        (bad,) = await cluster.roles()
        right = await cluster.add("r", replication_upstream=address_of(bad))
        await write_and_agree(bad, bad, right)
        corrupt(bad)
        with monkeypatch.context() as patch:
            # Only the nodes that do not lead send reports.
            patch.setattr(view.ViewExchange, "_report", lambda *_: None)
            copy = await add_copy(cluster, bad, "c")
            text = "c holds a copy, which confirms nothing until it agrees with r"
            await copy.wait_for(data_unchecked=text)
        await until_undecided(cluster, right, f"c and {bad.name}")
        assert await right.ask(vtp.Get(b"k")) == vtp.Value(b"good")


async def test_a_member_that_was_cut_off_waits_for_that_report_again(tmp_path, monkeypatch):
    async def has_short_log():
        assert await leader.ask(vtp.Incr(b"n"))
        assert await leader.ask(vtp.Save()) == vtp.Ok()
        info = await leader.fields(vtp.Info())
        return int(info["persistence.oldest_retained_sequence"]) > last_index + 1

    monkeypatch.setattr(reports, "_TIMEOUT_MS_MIN", 600_000)
    monkeypatch.setattr(view.ViewExchange, "_report", lambda *_: None)
    async with LocalCluster(tmp_path, 1, data_check_interval_seconds=1, **SHORT_LOG) as cluster:
        (leader,) = await cluster.roles()
        for name in ("r", "c"):
            copy = await cluster.add(name, replication_upstream=address_of(leader))
            await copy.wait_for(ready="true")
        with monkeypatch.context() as patch:
            lose_messages(patch, copy, lambda _: True)
            last_index = int((await leader.health())["last_applied_index"])
            # As in a long partition: the leader gives up the log that the member lacks.
            leader.server.services.cluster._member._release_log_before(2**40)
            await until(has_short_log)
            copy.server.services.cluster.status.data_check._listening_since -= 600
        text = "c holds a copy, which confirms nothing until it agrees with r"
        await copy.wait_for(data_unchecked=text)


async def test_a_copy_does_not_wait_long_for_a_silent_read_replica(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path, 1, data_check_interval_seconds=1, **SHORT_LOG) as cluster:
        (leader,) = await cluster.roles()
        silent = await cluster.add("r", replication_upstream=address_of(leader))
        await write_and_agree(leader, leader, silent)
        # The replica runs, since the leader would keep its log for a stopped one.
        monkeypatch.setattr(view.ViewExchange, "_report", lambda *_: None)
        copy = await add_copy(cluster, leader, "c")
        await until_true(lambda: not (copy.settings.data_dir / "data-copied").exists())


@pytest.mark.parametrize("way", ["grown", "restored"])
async def test_copies_that_all_voters_have_confirmed_find_a_later_divergence(tmp_path, way):
    cluster = LocalCluster(tmp_path, 1, data_check_interval_seconds=1, **SHORT_LOG)
    (first,) = cluster.nodes
    source = tmp_path / "source" if way == "restored" else first.settings.data_dir
    alone = {"cluster_peers": "", "replication_role": "standalone", "data_dir": source}
    standalone = LocalNode(replace(first.settings, **alone), ())
    await standalone.start()
    assert await standalone.ask(vtp.Set(b"old", b"1")) == vtp.Ok()
    await standalone.stop()
    if way == "restored":
        flags = [f"--source-dir={source}", f"--target-dir={first.settings.data_dir}"]
        done = CliRunner().invoke(tools.pitr, ["restore", *flags, "--to-sequence=2"])
        assert done.exit_code == 0, done.output
    async with cluster:
        await cluster.roles()
        copies = [await add_copy(cluster, first, name) for name in ("b", "c")]
        await write_and_agree(first, *cluster.nodes)
        for node in copies:
            await until_true(
                lambda each=node: not (each.settings.data_dir / "data-copied").exists()
            )
        corrupt(first)
        await first.wait_for_line("this node stops serving")
        leader, _ = await cluster.roles(copies)
        assert await leader.ask(vtp.Get(b"k")) == vtp.Value(b"good")
        assert await leader.ask(vtp.Get(b"old")) == vtp.Value(b"1")
