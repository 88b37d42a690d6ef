"""The caches of a cluster shrink for whichever voter is near its memory limit."""

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until

PAGES = vtp.MSet(tuple((b"c/%04d" % number, b"x" * 866) for number in range(80)))


@pytest.mark.medium
@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
async def test_one_node_near_its_limit_shrinks_the_cache_until_it_has_memory(
    tmp_path, monkeypatch, position
):
    async def has_shrunk():
        return all([(await node.ask(vtp.DbSize())).value < 80 for node in nodes])

    async def keeps_all():
        shares = nodes[0].server.services.cluster.status.cache_shares()
        return min([memory.cache_pressure.share, *shares]) == 1

    monkeypatch.setattr("vaylix_server.app.composition.resident_bytes", lambda: 985 * 10**6)
    settings = {"memory_quotas": "c/*=80000:evict", "max_memory_bytes": 10**10}
    async with LocalCluster(tmp_path, **settings) as cluster:
        nodes = await cluster.roles()
        assert await nodes[0].ask(PAGES) == vtp.Ok()
        await until(lambda: has_all(nodes[position]))
        memory = nodes[position].server.services.memory
        memory.resize(10**9)
        await until(has_shrunk)
        await nodes[position].wait_for_line("the caches shrink below their sizes")
        memory.resize(10**10)
        await until(keeps_all)
        assert await nodes[0].ask(PAGES) == vtp.Ok()
        await until(lambda: has_all(nodes[2]))


@pytest.mark.medium
async def test_a_read_replica_near_its_limit_shrinks_no_cache(tmp_path, monkeypatch):
    async def has_asked():
        reports = leader.server.services.cluster._reports.recent()
        return "r" in reports and reports["r"].cache_share < 1

    monkeypatch.setattr("vaylix_server.app.composition.resident_bytes", lambda: 985 * 10**6)
    settings = {"memory_quotas": "c/*=80000:evict", "max_memory_bytes": 10**10}
    async with LocalCluster(tmp_path, 1, **settings) as cluster:
        (leader,) = await cluster.roles()
        replica = await cluster.add("r", replication_upstream=f"127.0.0.1:{leader.settings.port}")
        assert await leader.ask(PAGES) == vtp.Ok()
        await replica.wait_for(ready="true")
        replica.server.services.memory.resize(10**9)
        await until(has_asked)
        assert leader.server.services.cluster.status.cache_shares() == []
        assert await has_all(leader)


async def has_all(node):
    return await node.ask(vtp.DbSize()) == vtp.CountReply(80)
