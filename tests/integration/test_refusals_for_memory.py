"""A full prefix and the memory limit refuse only requests that need room."""

import asyncio
from contextlib import closing

import pytest

import vaylix_client
import vaylix_protocol as vtp
from support.http_port import HttpClient
from support.lag import Lag
from support.local_cluster import LocalCluster, until
from support.resp import RespClient
from vaylix_client.errors import LockTimeoutError, QuotaExceededError
from vaylix_protocol.refusals import is_memory_limit, leader_address

pytestmark = pytest.mark.medium

QUOTAS = "app/*=4000"
FILL = vtp.Set(b"app/fill", b"x" * 4000)


async def fill_prefix(leader, *followers):
    assert await leader.ask(FILL) == vtp.Ok()
    for follower in followers:
        assert (await follower.ask(vtp.Read((FILL.key,)))).items[0].value == FILL.value


def fill_memory(monkeypatch, node):
    memory = node.server.services.memory
    monkeypatch.setattr(memory, "poll", lambda: None)
    memory.is_full = True


def streams_to(node, protocol):
    return asyncio.open_connection(*node.server.listener_of(protocol).address.split(":"))


async def test_a_follower_takes_writes_on_all_ports_once_the_leader_has_made_room(
    tmp_path, monkeypatch
):
    settings = {"follower_mode": "serve", "listen": "resp=127.0.0.1:0,consul=127.0.0.1:0"}
    monkeypatch.setattr("vaylix_server.cluster.forwarding.forwarder.BRIEF_SECONDS", 60)
    async with LocalCluster(tmp_path, memory_quotas=QUOTAS, **settings) as cluster:
        leader, follower, _ = await cluster.roles()
        lag = Lag(monkeypatch, follower)

        async def ask_after_clear(client, *request):
            await fill_prefix(leader, follower)
            lag.is_on = True
            assert await leader.ask(vtp.Clear()) == vtp.Ok()
            return await lag.ask(client, *request)

        assert await ask_after_clear(follower.client, vtp.Set(b"app/k", b"v")) == vtp.Ok()
        redis = RespClient(*await streams_to(follower, "resp"))
        with closing(redis.writer):
            assert await ask_after_clear(redis, "SET app/k v") == "OK"
            assert await ask_after_clear(redis, "INCRBYFLOAT app/k 1.5") == b"1.5"
            assert await redis.ask("MULTI") == "OK"
            assert await ask_after_clear(redis, "INCR app/k") == "QUEUED"
            assert await redis.ask("EXEC") == [1]
        http = HttpClient(*await streams_to(follower, "consul"), token=None)
        with closing(http.writer):
            assert (await ask_after_clear(http, "PUT kv/app/k", b"v")).status == 200


async def test_a_follower_that_redirects_leaves_the_refusal_to_the_leader(tmp_path, monkeypatch):
    async with LocalCluster(tmp_path, memory_quotas=QUOTAS, follower_mode="redirect") as cluster:
        leader, follower, other = await cluster.roles()
        await fill_prefix(leader, follower)
        fill_memory(monkeypatch, other)
        for node in (follower, other):
            refusal = await node.ask(vtp.Set(b"app/k", b"v"))
            assert leader_address(refusal.message) == f"127.0.0.1:{leader.settings.port}"
        assert is_memory_limit((await leader.ask(vtp.Set(b"app/k", b"v"))).message)


@pytest.mark.parametrize("limit", ["quota", "memory"])
async def test_a_waiter_waits_for_a_held_lock_and_gets_the_error_for_a_free_one(
    tmp_path, monkeypatch, limit
):
    async with LocalCluster(tmp_path, 1, memory_quotas=QUOTAS) as cluster:
        (node,) = await cluster.roles()
        url, services = f"vaylix://127.0.0.1:{node.settings.port}", node.server.services

        async def is_waiting():
            return services.metrics.connections_waiting or waiting.done()

        async def token_of(name, wait=None):
            async with waiter.lock(name, wait=wait) as lock:
                return lock.token

        async with (
            await vaylix_client.connect(url) as holder,
            await vaylix_client.connect(url) as waiter,
        ):
            async with holder.lock("app/lock", ttl=600) as held:
                if limit == "quota":
                    await fill_prefix(node)
                else:
                    fill_memory(monkeypatch, node)
                with pytest.raises(QuotaExceededError, match="memory limit"):
                    await token_of("app/free")
                with pytest.raises(LockTimeoutError, match="another owner holds it"):
                    await token_of("app/lock", wait=0)
                first_token, waiting = held.token, asyncio.create_task(token_of("app/lock"))
                await until(is_waiting)
                await holder.delete(FILL.key)
                services.memory.is_full = False
            assert await waiting > first_token


def payment(request_id, *guards):
    once = vtp.Once(b"app/done/" + request_id, 600_000)
    return vtp.Atomic(guards, (vtp.Add(b"balance", -100),), once)


@pytest.mark.parametrize("limit", ["quota", "memory"])
async def test_the_repeat_of_a_completed_write_gets_its_first_result(tmp_path, monkeypatch, limit):
    async with LocalCluster(tmp_path, memory_quotas=QUOTAS, follower_mode="serve") as cluster:
        leader, follower, _ = await cluster.roles()
        conflict = await leader.ask(payment(b"conflict", vtp.ValueGuard(b"balance", b"1")))
        assert not conflict.succeeded
        lag = Lag(monkeypatch, follower)
        lag.is_on = limit == "memory"
        first = await leader.ask(payment(b"made"))
        if limit == "quota":
            await fill_prefix(leader, follower)
        else:
            fill_memory(monkeypatch, leader)
            fill_memory(monkeypatch, follower)
            assert (await lag.ask(follower.client, payment(b"made"))).is_repeat
        for node in (leader, follower):
            repeat = await node.ask(payment(b"made"))
            assert (repeat.is_repeat, repeat.results) == (True, first.results)
            for request_id in (b"new", b"conflict"):
                assert is_memory_limit((await node.ask(payment(request_id))).message)
        assert await leader.ask(vtp.Get(b"balance")) == vtp.Value(b"-100")
