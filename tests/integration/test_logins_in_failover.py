"""Connections that log in while a cluster has no leader, as those that a pool opens then."""

import asyncio
from contextlib import ExitStack, asynccontextmanager

import pytest

import vaylix_protocol as vtp
from support.http_port import HttpClient, operation
from support.local_cluster import LocalCluster, lose_messages, stop_all, until
from support.resp import Failure, RespClient
from vaylix_server.testing import WireClient

PASSWORD = "a-long-password-1"
SETTINGS = {
    "listen": "resp=127.0.0.1:0,consul=127.0.0.1:0",
    "follower_mode": "serve",
    "disable_auth": False,
    "password": PASSWORD,
}
SCRIPT = ["EVAL", "return redis.call('INCR', KEYS[1])", 1, "script"]
# The commands of one connection, and the last reply.
REDIS = [
    (["INCR plain"], 1),
    (["MULTI", "INCR queued", "EXEC"], [1]),
    (["WATCH watched", "MULTI", "INCR watched", "EXEC"], [1]),
    ([SCRIPT], 1),
    (["INCRBYFLOAT evaluated 3"], b"3"),
    (["SELECT 1", "APPEND selected ab"], 2),
    (["SELECT 2", "FLUSHDB"], "OK"),
    (["SELECT 3", "DBSIZE"], 0),
    (["SCAN 0 MATCH none*"], [b"0", []]),
    (["KEYS none*"], []),
    (["MEMORY USAGE none"], None),
]
HTTP = [
    ("PUT kv/http", b"v", 200),
    ("GET kv/none", b"", 404),
    ("GET kv/none?recurse&index=1&wait=1ms", b"", 404),
    ("DELETE kv/none?recurse", b"", 200),
    ("PUT txn", [operation("set", "txn", b"v")], 200),
    ("PUT session/create", b"", 200),
    ("GET session/list", b"", 200),
]
VTP2 = [
    ([vtp.Incr(b"vtp")], vtp.Integer),
    ([vtp.Multi(), vtp.Incr(b"vtp"), vtp.Exec()], vtp.ExecResults),
    ([vtp.Atomic((), (vtp.Incr(b"vtp"),))], vtp.AtomicResult),
    ([vtp.Read((b"vtp",))], vtp.Items),
    ([vtp.ReadPrefix(b"vtp", b"", 10)], vtp.ItemPage),
    ([vtp.Wait(1, (vtp.Selector(b"none", vtp.Tag(0, 0)),))], vtp.Changed),
]


class Survivor:
    """Opens connections to a node, and logs in."""

    def __init__(self, node, stack) -> None:
        self.node, self._stack = node, stack

    async def _open(self, protocol):
        address = self.node.server.listener_of(protocol).address.split(":")
        reader, writer = await asyncio.open_connection(*address)
        self._stack.callback(writer.close)
        return reader, writer

    async def redis(self) -> RespClient:
        client = RespClient(*await self._open("resp"))
        assert await client.ask(["AUTH", PASSWORD]) == "OK"
        return client

    async def http(self) -> HttpClient:
        return HttpClient(*await self._open("consul"), f"vaylix:{PASSWORD}")

    async def vtp2(self) -> WireClient:
        return await self.node.connect()


@asynccontextmanager
async def without_leader(directory, patch, **settings):
    """Yield a node whose leader has stopped. No election succeeds until `patch.undo()`."""
    async with LocalCluster(directory, **SETTINGS, **settings) as cluster:
        leader, survivor, other = await cluster.roles()
        for node in (survivor, other):
            lose_messages(patch, node, lambda _: True)
        await stop_all([leader])

        async def knows_no_leader():
            return survivor.server.services.cluster.status.driver.leader_id is None

        await until(knows_no_leader)
        with ExitStack() as stack:
            yield Survivor(survivor, stack)
        patch.undo()


@pytest.mark.medium
async def test_every_kind_of_request_waits_for_the_next_leader(tmp_path, monkeypatch):
    async with without_leader(tmp_path, monkeypatch, replication_ack_timeout_ms=30_000) as survivor:
        http = [await survivor.http() for _ in HTTP]
        redis = [await survivor.redis() for _ in REDIS]
        vtp2 = [await survivor.vtp2() for _ in VTP2]
        asked = [
            asyncio.gather(*(c.ask(*case[:2]) for c, case in zip(http, HTTP, strict=True))),
            asyncio.gather(*(c.ask_all(*case[0]) for c, case in zip(redis, REDIS, strict=True))),
            asyncio.gather(*(c.ask_all(case[0]) for c, case in zip(vtp2, VTP2, strict=True))),
        ]
        # The checks of a balancer do not wait. Their round trips also let the requests arrive.
        probe = await survivor.redis()
        assert await probe.ask("PING") == "PONG"
        assert b"redis_version" in await probe.ask("INFO server")
        monkeypatch.undo()
        of_http, of_redis, of_vtp2 = await asyncio.gather(*asked)

        assert [replies[-1] for replies in of_redis] == [case[1] for case in REDIS]
        assert [reply.status for reply in of_http] == [case[2] for case in HTTP]
        assert [type(replies[-1]) for replies in of_vtp2] == [case[1] for case in VTP2]


async def test_a_redis_transaction_waits_only_once_if_no_leader_comes(tmp_path, monkeypatch):
    async with without_leader(tmp_path, monkeypatch, replication_ack_timeout_ms=300) as survivor:
        client = await survivor.redis()
        # A wait for each command would take 150 s.
        async with asyncio.timeout(60):
            _, *errors, end = await client.ask_all("MULTI", *["INCR n"] * 500, "EXEC")
        assert all(isinstance(each, Failure) and "[SRV-037]" in each.text for each in errors)
        assert end.word == "EXECABORT"
