"""An only voter does not wait for an election timeout, unless another node may know better."""

import asyncio
import shutil
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, LocalNode, until
from vaylix_node.internal.network.resolver import Resolver
from vaylix_server.testing import free_ports

pytestmark = pytest.mark.medium


async def restart_without_timeouts(node, **settings) -> None:
    await node.stop()
    node.settings = replace(
        node.settings,
        replication_election_timeout_min_ms=500_000,
        replication_election_timeout_max_ms=600_000,
        **settings,
    )
    await node.start()


async def test_it_leads_after_a_start_on_the_data_of_a_server_and_after_a_restart(tmp_path):
    cluster = LocalCluster(tmp_path, count=1)
    (node,) = cluster.nodes
    peers, node.settings = node.settings.cluster_peers, replace(node.settings, cluster_peers="")
    async with cluster:
        for count in (1, 2):
            await restart_without_timeouts(node, cluster_peers=peers)
            await node.wait_for(role="leader", ready="true")
            assert await node.ask(vtp.Incr(b"n")) == vtp.Integer(count)


async def test_it_leads_beside_a_read_replica_and_a_copy_of_it_does_not(tmp_path):
    async with LocalCluster(tmp_path, count=1) as cluster:
        (voter,) = await cluster.roles()
        await cluster.add("replica", replication_upstream=voter.settings.own_address)
        await cluster.roles()
        await voter.stop()
        shutil.copytree(voter.settings.data_dir, tmp_path / "copy")
        await restart_without_timeouts(voter)
        await voter.wait_for(role="leader", ready="true")
        settings = replace(voter.settings, data_dir=tmp_path / "copy", port=free_ports(1)[0])
        cluster.nodes.append(copy := LocalNode(settings, ()))
        await copy.start()
        await copy.wait_for_line("directory_copied")
        assert "n1 leads" not in copy.output.getvalue()


@pytest.mark.parametrize(("host", "dial_seconds"), [("127.0.0.1", 0), ("remote.test", 1)])
async def test_a_disk_from_before_the_cluster_grew_is_repaired_and_does_not_lead(
    tmp_path, monkeypatch, host, dial_seconds
):
    async def resolve(_resolver, _host):
        await is_reachable.wait()
        return ("127.0.0.1",)

    (is_reachable := asyncio.Event()).set()
    monkeypatch.setattr(Resolver, "resolve", resolve)
    cluster = LocalCluster(tmp_path, count=1)
    (first,) = cluster.nodes
    first.settings = replace(first.settings, cluster_peers=f"n1@{host}:{first.settings.port}")
    async with cluster:
        await cluster.roles()
        data = first.settings.data_dir
        await first.stop()
        shutil.copytree(data, tmp_path / "earlier")
        await first.start()
        await cluster.roles()
        for name in ("n2", "n3"):
            node = await cluster.add(name)
            assert await first.ask(vtp.ClusterJoin(name, node.settings.own_address)) == vtp.Ok()

            async def votes(name=name):
                return (await first.fields(vtp.ShowCluster()))[f"member.{name}.voter"] == "true"

            await until(votes)
            assert await first.ask(vtp.Set(b"k", name.encode())) == vtp.Ok()
        await first.stop()
        await cluster.roles()
        shutil.rmtree(data)
        (tmp_path / "earlier").rename(data)
        # As if a SYN were lost, which TCP sends again after a second.
        is_reachable.clear()
        await restart_without_timeouts(first)
        asyncio.get_running_loop().call_later(dial_seconds, is_reachable.set)
        await first.wait_for(ready="true")
        assert await first.ask(vtp.Get(b"k")) == vtp.Value(b"n3")
        assert "n1 leads" not in first.output.getvalue()
