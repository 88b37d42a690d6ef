"""A cache evicts through any node and a failover, without native code, and beside a release."""

import re
import urllib.request

import pytest

import vaylix_protocol as vtp
from compat.test_rolling_upgrade import release, wrapper_of  # noqa: F401 - a fixture.
from support.compared_nodes import wait_for_agreement
from support.local_cluster import LocalCluster, until
from support.processes import eventually
from vaylix_client.blocking import connect
from vaylix_client.errors import QuotaExceededError
from vaylix_server.testing import ClusterProcesses, ServerProcess

pytestmark = pytest.mark.usefixtures("compared_nodes")

WITHOUT_EVICTION = "c1dfe6dfc97a77548e0da734ab6d64a930280bf4"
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


@pytest.mark.long
@pytest.mark.parametrize("commit", [WITHOUT_EVICTION], ids=lambda commit: commit[:7])
def test_a_node_of_the_release_applies_evictions_and_evicts_nothing_as_leader(release, tmp_path):  # noqa: F811
    def lead(name):
        if cluster.wait_for_leader() != name:
            with cluster.admin(name) as admin:
                eventually(lambda: admin.ask(vtp.PromoteFollower()) == vtp.Ok())
        eventually(lambda: cluster.wait_for_leader() == name)

    def restart(name, *flags, wrapper=()):
        cluster.nodes[name].kill()
        cluster._wrapper = wrapper
        cluster.start(name, *flags).wait_until_listening()

    with ClusterProcesses(tmp_path, "--follower-mode=serve") as cluster:
        cluster.wait_for_leader()
        restart("n1", f"--memory-quotas={QUOTAS}")
        restart("n2", wrapper=wrapper_of(release))
        lead("n1")
        with client_of(cluster.nodes["n2"], cluster.password) as old:
            old.mset(pages(0))
            eventually(lambda: old.dbsize() == 8)
            with pytest.raises(QuotaExceededError, match="one key of 10131 bytes"):
                old.set("c/k", "x" * 10_000)
            lead("n2")
            old.mset(pages(50))
            wait_for_agreement(cluster)
            assert old.dbsize() == 58
            lead("n1")
            eventually(lambda: old.dbsize() == 8)
        # After a kill, the release replays the evictions from the log.
        restart("n1", wrapper=wrapper_of(release))
        wait_for_agreement(cluster)
