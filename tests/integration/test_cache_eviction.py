"""A cache evicts through any node and a failover, and without native code."""

import re
import urllib.request
from unittest.mock import MagicMock

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from support.processes import eventually
from vaylix_client.blocking import connect
from vaylix_server.app.eviction import Evictor
from vaylix_server.testing import ServerProcess
from vaylix_storage.encoded import IS_NATIVE
from vaylix_storage.internal import SHARD_COUNT

pytestmark = pytest.mark.usefixtures("compared_nodes")

# The cache has capacity for eight pages.
QUOTAS = "c/*=10000:evict,c/sessions/*=1MB"


def pages(first):
    return {b"c/%04d" % number: b"x" * 1000 for number in range(first, first + 50)}


def client_of(server, password="vaylix"):
    return connect(f"vaylix://vaylix:{password}@127.0.0.1:{server.address[1]}")


@pytest.mark.medium
async def test_a_cache_evicts_through_a_follower_and_after_a_failover(tmp_path):
    async def are_trimmed():
        running = [node for node in cluster.nodes if node.is_running]
        return all([await node.ask(vtp.DbSize()) == vtp.CountReply(9) for node in running])

    async with LocalCluster(tmp_path, follower_mode="serve", memory_quotas=QUOTAS) as cluster:
        leader, follower, _ = await cluster.roles()
        assert await follower.ask(vtp.Set(b"c/sessions/ann", b"v")) == vtp.Ok()
        assert await follower.ask(vtp.MSet(tuple(pages(0).items()))) == vtp.Ok()
        await until(are_trimmed)
        assert (await follower.fields(vtp.Info()))["usage.evicted_keys"] == "0"
        await leader.stop()
        _, follower = await cluster.roles()
        assert await follower.ask(vtp.MSet(tuple(pages(50).items()))) == vtp.Ok()
        await leader.start()
        await until(are_trimmed)
        assert await leader.ask(vtp.Get(b"c/sessions/ann")) == vtp.Value(b"v")


@pytest.mark.long
@pytest.mark.skipif(not IS_NATIVE, reason="VAYLIX_PURE is set")
@pytest.mark.parametrize("fails_over", [False, True], ids=["first fill", "failover"])
async def test_a_node_that_begins_to_evict_keeps_the_keys_that_it_serves(
    tmp_path, monkeypatch, fails_over
):
    async def is_trimmed():
        return (await leader.ask(vtp.DbSize())).value <= 1000

    async def store(first):
        assert await leader.ask(vtp.MSet(tuple(pages(first).items()))) == vtp.Ok()

    def note(evictor, *arguments):
        evictors.append(evictor)
        begin(evictor, *arguments)

    evictors, begin, popular = [], Evictor.__init__, tuple(pages(0))
    monkeypatch.setattr(Evictor, "__init__", note)
    quotas = f"c/*={1000 * 1134}:evict"
    async with LocalCluster(tmp_path, follower_mode="serve", memory_quotas=quotas) as cluster:
        leader, *followers = await cluster.roles()
        for first in range(0, 2000 if fails_over else 1000, 50):
            await store(first)
            await until(is_trimmed)
            for node in (leader, *followers):
                await node.ask(vtp.MGet((*popular, *pages(first))))
            # Their timers would need a pause after each write.
            for evictor in evictors:
                if evictor._find_cache():
                    evictor._age()
        if fails_over:
            await leader.stop()
            leader, _ = await cluster.roles()
        for first in range(2000, 2200, 50):
            await store(first)
        await until(is_trimmed)
        assert await leader.ask(vtp.Del(popular)) == vtp.CountReply(len(popular))


def test_all_caches_share_one_round_of_aging_in_a_tick():
    services = MagicMock()
    table = services.keyspace.table
    table.cache_sizes = {b"%d/" % number: 1024 for number in range(8)}
    table.quotas, table.entry_count = tuple(table.cache_sizes.items()), 0
    table.count_shard.return_value = 0
    services.snapshotter.written_bytes = 0
    evictors = [Evictor(services, prefix) for prefix in table.cache_sizes]
    services.snapshotter.written_bytes = 10**9
    for evictor in evictors:
        evictor._excess_bytes = lambda: -1024
        evictor._tick()
    assert table.eviction_candidates.call_count == SHARD_COUNT


@pytest.mark.medium
def test_the_pure_form_evicts_beside_a_lock_and_exports_no_full_quota(tmp_path):
    flags = (f"--memory-quotas={QUOTAS}", "--http-bind=127.0.0.1:0")
    with (
        ServerProcess(tmp_path, *flags, wrapper=("env", "VAYLIX_PURE=1")) as server,
        client_of(server) as client,
    ):
        with client.lock("c/lock", ttl=600):
            client.mset(pages(0))
            eventually(lambda: client.info()["usage.evicted_keys"] == "42")
            assert client.exists("c/lock")
        (url,) = re.findall(r"http://127\S+", "\n".join(server.lines))
        with urllib.request.urlopen(url, timeout=30) as answer:
            lines = answer.read().decode().splitlines()
    # The alert for quotas reads `vaylix_storage_quota_*`.
    assert [line for line in lines if '"c/*"' in line] == [
        'vaylix_storage_cache_used_bytes{keys="c/*"} 9072.0',
        'vaylix_storage_cache_limit_bytes{keys="c/*"} 10000.0',
        'vaylix_storage_cache_evicted_keys_total{keys="c/*"} 42.0',
    ]
