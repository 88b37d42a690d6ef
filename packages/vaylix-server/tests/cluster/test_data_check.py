"""A value changes in the memory of one node of a cluster."""

import asyncio
import os
import re
import shutil
from contextlib import AsyncExitStack, closing
from dataclasses import replace

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.backup_site import find_files
from support.http_port import HttpClient
from support.local_cluster import LocalCluster, stop_all, until
from support.nodes import until as until_true
from support.remedies import (
    corrupt,
    restart,
    write_and_agree,
)
from support.resp import RespClient
from vaylix_node.internal.network.wire import TransferLeader
from vaylix_server.backups.continuous.upload import writer
from vaylix_server.cli import tools
from vaylix_server.cluster.monitors import data_check, view
from vaylix_server.errors import StartupError
from vaylix_server.settings import Settings
from vaylix_server.state.digest import Digest, StateHasher
from vaylix_server.testing import free_ports, serve_in_memory

pytestmark = pytest.mark.medium


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(view, "_SEND_INTERVAL_MS", 100)
    monkeypatch.setattr(writer, "_PERIOD_SHARE", 0.2)


async def until_warned(node, bad):
    async def warns():
        return f"data of {bad.name} differ" in (await node.fields(vtp.ShowCluster()))["warning"]

    await until(warns)


async def get(port, path):
    reader, stream = await asyncio.open_connection("127.0.0.1", port)
    stream.write(b"GET %s HTTP/1.1\r\n\r\n" % path)
    with closing(stream):
        return (await reader.read()).decode()


async def test_a_leader_that_differs_hands_over_and_serves_nothing_until_it_is_replaced(tmp_path):
    settings = {"data_check_interval_seconds": 1, "follower_mode": "serve"}
    async with LocalCluster(tmp_path, **settings) as cluster:
        bad, *others = await cluster.roles()
        await write_and_agree(bad, *cluster.nodes)
        corrupt(bad)
        await bad.wait_for(role="follower", ready="false")
        leader, other = await cluster.roles(others)
        for command in (vtp.Get(b"k"), vtp.Set(b"k", b"1"), vtp.Backup()):
            assert "data_diverged" in (await bad.ask(command)).message
        await until_warned(other, bad)
        (port,) = free_ports(1)
        await restart(bad, http_bind=f"127.0.0.1:{port}")
        assert (await bad.ask(vtp.Get(b"k"))).code == "SRV-037"
        assert re.match(r"(?s)HTTP/1.1 503.*data_diverged", await get(port, b"/readyz"))

        # Only the diverged node has the last write, so only it can be elected.
        await other.stop()
        assert await leader.ask(vtp.Set(b"last", b"1")) == vtp.Ok()
        await stop_all([leader, bad])
        await bad.start()
        await other.start()
        await other.wait_for(role="leader", ready="true")
        assert await other.ask(vtp.Get(b"last")) == vtp.Value(b"1")
        await leader.start()

        await bad.stop()
        directory = bad.settings.data_dir
        dry_run = CliRunner().invoke(tools.cluster, ["recover", f"--data-dir={directory}"])
        assert "have diverged" in dry_run.stderr
        (directory / "data-diverged.json").write_text("{")
        with pytest.raises(StartupError, match=r"data-diverged\.json cannot be read"):
            await bad.start()
        shutil.rmtree(directory)
        await bad.start()
        leader, _ = await cluster.roles(others)
        assert await leader.ask(vtp.ClusterRemove(bad.name)) == vtp.Ok()
        join = vtp.ClusterJoin(bad.name, f"127.0.0.1:{bad.settings.port}")
        assert await leader.ask(join) == vtp.Ok()
        await write_and_agree(leader, *await cluster.roles())
        assert f'data_agreement_age_seconds{{node="{bad.name}"}}' in await get(port, b"/metrics")


@pytest.mark.parametrize("cause", ["stop", "removal"])
async def test_a_leader_hands_over_to_a_node_that_has_not_diverged(tmp_path, cause):
    async with LocalCluster(tmp_path, data_check_interval_seconds=1) as cluster:
        leader, bad, good = await cluster.roles()
        await write_and_agree(leader, *cluster.nodes)
        corrupt(bad)
        await bad.wait_for(ready="false")
        refusal = await bad.ask(vtp.PromoteFollower())
        assert (refusal.code, "data_diverged" in refusal.message) == ("SRV-038", True)
        # A node of 0.15 sends this request, although it has diverged.
        await until_warned(leader, bad)
        bad.server.services.cluster._peers.request(leader.name, TransferLeader())
        await leader.wait_for_line(f"cannot transfer leadership to {bad.name}")

        # Of equally current nodes, the first one would get the leadership.
        assert bad.name < good.name
        if cause == "stop":
            await leader.stop()
        else:
            assert await leader.ask(vtp.ClusterRemove(leader.name)) == vtp.Ok()
        await good.wait_for(role="leader", ready="true")
        assert f"{bad.name} leads in term" not in bad.output.getvalue()
        if cause == "removal":
            refusal = await good.ask(vtp.ClusterRemove(good.name))
            assert f"serves data; replace {bad.name} first" in refusal.message
        assert await good.ask(vtp.Get(b"k")) == vtp.Value(b"good")


async def test_the_ports_of_a_diverged_node_refuse_at_once_with_the_reason(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_consul._store._RETRY_SECONDS", 1000)
    monkeypatch.setattr("vaylix_consul._store.Store.is_late", False)
    listen = "consul=127.0.0.1:0,resp=127.0.0.1:0"
    settings = {"data_check_interval_seconds": 1, "disable_auth": False, "listen": listen}
    async with LocalCluster(tmp_path, **settings) as cluster, AsyncExitStack() as stack:
        leader, bad, _ = await cluster.roles()
        user, password = bad.settings.user, bad.settings.password

        async def dial(protocol):
            port = bad.server.listener_of(protocol).address.rpartition(":")[2]
            streams = await asyncio.open_connection("127.0.0.1", port)
            stack.callback(streams[1].close)
            return streams

        async def log_in():
            redis = RespClient(*await dial("resp"))
            assert await redis.ask(f"AUTH {user} {password}") == "OK"
            return HttpClient(*await dial("consul"), f"{user}:{password}"), redis

        await write_and_agree(leader, *cluster.nodes)
        earlier = await log_in()
        assert (await earlier[0].ask("GET kv/k")).status == 200
        corrupt(bad)
        await bad.wait_for(ready="false")
        for http, redis in (earlier, await log_in()):
            for line in ("GET kv/k", "GET kv/?keys", "PUT kv/k", "PUT session/create"):
                reply = await http.ask(line)
                assert (reply.status, b"data_diverged" in reply.body) == (500, True), reply
            for command in ("GET k", "SET k 1", "SETRANGE k 0 x", "DBSIZE"):
                assert "data_diverged" in str(await redis.ask(command))


async def test_a_node_that_has_diverged_sends_no_snapshot(tmp_path):
    async with LocalCluster(tmp_path, data_check_interval_seconds=1) as cluster:
        leader, bad, _ = await cluster.roles()
        await write_and_agree(leader, bad)
        assert await bad.ask(vtp.Save()) == vtp.Ok()
        transfers = bad.server.services.cluster._driver.transfers
        assert transfers.read(snapshot := transfers.latest(), 0, 1)
        corrupt(bad)
        await bad.wait_for_line("this node stops serving")
        assert (transfers.latest(), transfers.read(snapshot, 1, 1)) == (None, None)


async def test_an_automatic_snapshot_waits_for_a_round(tmp_path, monkeypatch):
    step, is_slow = StateHasher.step, True
    monkeypatch.setattr(StateHasher, "step", lambda hasher: None if is_slow else step(hasher))
    settings = {"data_check_interval_seconds": 1, "snapshot_wal_bytes": 50_000}
    async with LocalCluster(tmp_path, **settings) as cluster:
        leader, *_ = await cluster.roles()
        services = leader.server.services
        check = services.cluster.status.data_check
        # An idle round would end with the next period.
        while check._rounds._hasher is None or check._rounds._is_idle_round:
            await leader.ask(vtp.Set(b"k", b"1"))
            await asyncio.sleep(0.1)
        index = check._rounds._hasher.index
        assert await leader.ask(vtp.Set(b"k", os.urandom(100_000))) == vtp.Ok()
        services.snapshotter.poll()
        assert services.snapshotter._task is None
        is_slow = False
        await until_true(lambda: check.digests)
        assert check.digests[-1].index == index
        await until_true(lambda: services.metrics.snapshots)


async def test_a_read_replica_is_compared_too(tmp_path, monkeypatch):
    monkeypatch.setattr(data_check, "DIGESTS_MAX", 1)
    async with LocalCluster(tmp_path, data_check_interval_seconds=1) as cluster:
        leader, *others = await cluster.roles()
        replica = await cluster.add("r", replication_upstream=f"127.0.0.1:{leader.settings.port}")
        await write_and_agree(leader, leader, replica)
        corrupt(replica)
        await replica.wait_for_line("this node stops serving")
        await write_and_agree(leader, leader, *others)
        assert len(leader.server.services.cluster.status.view().members[leader.name].digests) == 1


async def test_without_a_majority_nodes_only_report_until_they_agree(tmp_path, monkeypatch):
    monkeypatch.setattr(data_check, "UNDECIDED_SECONDS", 0)
    cluster = LocalCluster(tmp_path, data_check_interval_seconds=1)
    *compared, off = cluster.nodes
    off.settings = replace(off.settings, data_check_interval_seconds=0)
    async with cluster:
        leader, *_ = await cluster.roles()
        await write_and_agree(leader, *compared)
        corrupt(compared[0])
        for node in compared:
            await node.wait_for(status="degraded", ready="true")
            assert (await node.health())["reason"].startswith("data_diverged:")
        await write_and_agree(leader, *compared)
        assert {(await node.health())["status"] for node in cluster.nodes} == {"ready"}


async def test_digests_of_another_scheme_are_not_compared(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path, data_check_interval_seconds=1) as cluster:
        leader, other, newer = await cluster.roles()
        check = newer.server.services.cluster.status.data_check
        monkeypatch.setattr(
            check._rounds,
            "_on_digest",
            lambda own: check._add(Digest(own.scheme + 1, own.index, own.term, 0)),
        )
        for _ in range(2):
            await write_and_agree(leader, leader, other)
        assert check.digests[0].value == 0
        assert not [node for node in cluster.nodes if "differ" in node.output.getvalue()]


async def test_a_restore_avoids_the_bases_since_the_last_agreement(tmp_path):
    store, key = tmp_path / "store", tmp_path / "key"
    key.write_text("ab" * 32)
    cluster = LocalCluster(tmp_path, data_check_interval_seconds=1)
    cluster.nodes[1].settings = replace(cluster.nodes[1].settings, replication_role="leader")
    # The only node with a backup, so a restore needs its base from before the agreement.
    bad = cluster.nodes[0]
    store.mkdir()
    backup = {"backup_url": str(store), "backup_key_file": key, "backup_interval_seconds": 1}
    bad.settings = replace(bad.settings, **backup)

    async def uploaded(pattern):
        async def find():
            return list(store.glob(pattern))

        return (await until(find))[0]

    async def restore(*flags):
        target = tmp_path / "restored"
        shutil.rmtree(target, ignore_errors=True)
        places = [
            f"--backup-url={store}",
            f"--backup-key-file={key}",
            f"--target-dir={target}/data",
        ]
        done = CliRunner().invoke(tools.backup, ["restore", *places, *flags])
        if done.exit_code:
            return None, done.stderr
        async with serve_in_memory(target, Settings(disable_auth=True)) as running:
            return dict((await (await running.handshake()).ask(vtp.List())).pairs), done.stderr

    async with cluster:
        await cluster.nodes[1].wait_for(role="leader")
        leader, *_ = await cluster.roles()
        await uploaded("*/000001-*/*.log")
        await write_and_agree(leader, bad)
        # With the check off, the wrong value reaches a snapshot, and the base of the next start.
        await restart(bad, data_check_interval_seconds=0)
        leader, *_ = await cluster.roles()
        await uploaded("*/000002-*/*.log")
        corrupt(bad)
        assert await leader.ask(vtp.Set(b"a", b"1")) == vtp.Ok()
        await bad.wait_for(last_applied_index=(await leader.health())["last_applied_index"])
        assert await bad.ask(vtp.Save()) == vtp.Ok()
        await restart(bad)
        chain = (await uploaded("*/000003-*/*.log")).parent.name
        assert await leader.ask(vtp.Set(b"b", b"2")) == vtp.Ok()
        await bad.wait_for(last_applied_index=(await leader.health())["last_applied_index"])
        await bad.stop()
        assert (await restore())[0] == {b"k": b"bad", b"a": b"1", b"b": b"2"}

        await restart(bad, data_check_interval_seconds=1)
        marker = await uploaded("*/diverged/*")
        await bad.stop()
        marker.unlink()
        bases = set(store.rglob("*.base"))
        await bad.start()
        assert await uploaded("*/diverged/*") == marker
        await bad.wait_for(follower_phase="streaming")
    assert set(store.rglob("*.base")) == bases
    assert (await restore())[0] == {b"k": b"good", b"a": b"1", b"b": b"2"}
    places = [f"--backup-url={store}", f"--backup-key-file={key}"]
    for command in (["export"], ["history", "k", "--values"]):
        printed = CliRunner().invoke(tools.backup, [*command, *places]).stdout
        assert ('"good"' in printed, '"bad"' in printed) == (True, False)
    exported = CliRunner().invoke(
        tools.backup, ["export", f"--chain={chain}", "--no-strict", *places]
    )
    assert "may be wrong" in exported.stderr
    data, output = await restore(f"--chain={chain}", "--no-strict")
    assert (data[b"k"], "may be wrong" in output) == (b"bad", True)
    shutil.rmtree(await uploaded("*/000001-*"))
    data, output = await restore()
    assert (data, "a node whose data differed" in output) == (None, True)


@pytest.mark.long
async def test_a_node_that_has_diverged_uploads_pieces_but_no_base(tmp_path):
    (key := tmp_path / "key").write_text("ab" * 32)
    cluster = LocalCluster(tmp_path, data_check_interval_seconds=1)
    # A base is due once in each window.
    backup = {"backup_key_file": key, "backup_interval_seconds": 1, "backup_window_seconds": 2}
    for node in cluster.nodes:
        (tmp_path / f"to-{node.name}").mkdir()
        node.settings = replace(node.settings, backup_url=f"{tmp_path}/to-{node.name}", **backup)

    def newest(node, kind):
        paths = find_files(tmp_path / f"to-{node.name}", f"*/*/*.{kind}")
        return max((int(path.name.split("-")[1]) for path in paths), default=0)

    async with cluster:
        leader, bad, _ = await cluster.roles()
        await write_and_agree(leader, bad)
        await until_true(lambda: newest(bad, "log"))
        corrupt(bad)
        await bad.wait_for_line("this node stops serving")
        first = int((await leader.health())["last_applied_index"]) + 1
        for index in (first, first + 1):
            assert await leader.ask(vtp.Set(b"later", b"1")) == vtp.Ok()
            await until_true(lambda at=index: min(newest(leader, "base"), newest(bad, "log")) >= at)
        assert newest(bad, "base") < first
