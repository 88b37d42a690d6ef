"""Memory quotas hold through any node of a cluster, after a kill, and after a snapshot."""

import asyncio
from contextlib import ExitStack
from dataclasses import replace

import pytest

import vaylix_protocol as vtp
from support.http_port import HttpClient
from support.local_cluster import LocalCluster, until
from support.processes import eventually
from support.resp import RespClient
from vaylix_client.blocking import connect
from vaylix_client.errors import QuotaExceededError
from vaylix_server.testing import ServerProcess, free_ports

pytestmark = pytest.mark.medium

FILL = b"x" * 4000


async def wait_for_use(node, expected):
    async def has_it():
        return (await node.fields(vtp.Info()))["usage.memory_quotas"] == expected

    await until(has_it)


@pytest.mark.parametrize("limited", ["leader", "follower"])
async def test_a_follower_refuses_on_all_ports_if_it_or_the_leader_has_the_quota(tmp_path, limited):
    cluster, ports = LocalCluster(tmp_path, 1, follower_mode="serve"), free_ports(2)
    quotas = dict.fromkeys(("leader", "follower")) | {limited: "app/*=4000"}
    (leader,) = cluster.nodes
    leader.settings = replace(leader.settings, memory_quotas=quotas["leader"])
    async with cluster:
        await cluster.roles()
        listen = "resp=127.0.0.1:{},consul=127.0.0.1:{}".format(*ports)
        follower = await cluster.add("n2", memory_quotas=quotas["follower"], listen=listen)
        address = follower.settings.replication_advertise_addr
        assert await leader.ask(vtp.parse_command(f"cluster join n2 {address}")) == vtp.Ok()
        await cluster.roles()
        assert await follower.ask(vtp.Set(b"app/a", FILL)) == vtp.Ok()
        await wait_for_use(leader if limited == "leader" else follower, "app/*=4133/4000")
        writes = [vtp.Set(b"free", b"v"), vtp.Set(b"app/b", b"v"), vtp.Incr(b"n")]
        before, refusal, after = await follower.client.ask_all(writes)
        assert (before, refusal.code, after) == (vtp.Ok(), "SRV-013", vtp.Integer(1))
        with ExitStack() as stack:
            streams = [await asyncio.open_connection("127.0.0.1", port) for port in ports]
            for _, writer in streams:
                stack.callback(writer.close)
            redis, http = RespClient(*streams[0]), HttpClient(*streams[1], token=None)
            for command in ("SET app/b v", "HSET app/h a 1", "RENAME free app/b", "COPY n app/b"):
                assert (await redis.ask(command)).word == "OOM", command
            await redis.ask_all("MULTI", "SET half v", "SET app/b v GET", "EXEC")
            assert await redis.ask("EXISTS half app/b") == 0
            assert (await redis.ask_all("MULTI", "GET app/a", "SET other v", "EXEC"))[-1] == [
                FILL,
                "OK",
            ]
            assert (await http.ask("PUT kv/app/b", b"v")).status == 413
            assert await http.put("kv/other", b"v")
            assert await redis.ask("RENAME app/a app/c") == "OK"
            # No write follows, so the nodes must free the key by themselves.
            assert await redis.ask("PEXPIRE app/c 50") == 1
            await wait_for_use(leader if limited == "leader" else follower, "app/*=0/4000")
            assert await redis.ask("SET app/b v") == "OK"


async def test_a_node_counts_the_keys_of_a_received_snapshot(tmp_path):
    async def is_only_in_a_snapshot():
        assert await leader.client.ask_all([vtp.Set(b"free", FILL), vtp.Save()]) == [vtp.Ok()] * 2
        return (
            int((await leader.fields(vtp.Info()))["persistence.oldest_retained_sequence"]) > index
        )

    short_log = {"wal_segment_size_bytes": 4096, "wal_retain_segments": 0, "snapshot_retain": 1}
    async with LocalCluster(tmp_path, 1, memory_quotas="app/*=4000", **short_log) as cluster:
        (leader,) = await cluster.roles()
        assert await leader.ask(vtp.Set(b"app/a", FILL)) == vtp.Ok()
        index = int((await leader.health())["last_applied_index"])
        await until(is_only_in_a_snapshot)
        new = await cluster.add("n2")
        address = new.settings.replication_advertise_addr
        assert await leader.ask(vtp.parse_command(f"cluster join n2 {address}")) == vtp.Ok()
        await wait_for_use(new, "app/*=4133/4000")


@pytest.mark.long
def test_a_lock_is_renewed_and_released_in_a_prefix_that_is_still_full_after_a_kill(tmp_path):
    def url_of(server):
        return f"vaylix://vaylix:vaylix@127.0.0.1:{server.address[1]}"

    with ServerProcess(tmp_path) as server, connect(url_of(server)) as client:
        client.set("app/saved", FILL)
        client.save()
        client.set("app/logged", "v")
        server.kill()
    with (
        ServerProcess(tmp_path, "--memory-quotas=app/*=5000") as server,
        connect(url_of(server)) as client,
    ):
        assert client.info()["usage.memory_quotas"] == f"app/*={4137 + 139}/5000"
        with client.lock("app/lock", ttl=3):
            client.set("app/fill", FILL)
            with pytest.raises(QuotaExceededError, match=r"for app/\* is reached"):
                client.set("app/more", "v")
            first = client.read("app/lock").expires_at_ms
            eventually(lambda: client.read("app/lock").expires_at_ms > first)
        assert client.get("app/lock") is None
