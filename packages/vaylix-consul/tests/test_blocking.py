"""Blocking queries."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest

import vaylix_protocol as vtp
from support.http_port import (
    LISTEN,
    HttpClient,
    serve_http,
    waiting,
)
from vaylix_consul._blocking import blocking_query
from vaylix_consul._core.responses import Response
from vaylix_consul._indexes import Reading, index_of
from vaylix_server import Settings
from vaylix_server.testing import (
    serve_in_memory,
)
from vaylix_server.wire_protocols import Removals


@pytest.mark.parametrize("path", ["kv/p/a?", "kv/p/?recurse", "kv/p/?keys"])
async def test_a_query_ends_at_each_change_also_of_a_key_that_is_not_the_newest(tmp_path, path):
    async with serve_http(tmp_path) as server:
        client, watcher = server.client, server.connect()
        session = await client.session()
        for change in (
            "PUT kv/p/a",
            "PUT kv/p/a?flags=1",
            f"PUT kv/p/a?acquire={session}",
            f"PUT session/destroy/{session}",
            "DELETE kv/p/a",
        ):
            await client.put("kv/p/newest", change)
            index = await watcher.block(path)
            await waiting(server, 1)
            await client.ask(change)
            reply = await watcher.receive()
            assert reply.index > index
            assert reply == await client.ask(f"GET {path}")


@pytest.mark.parametrize("newest", ["a", "b"])
async def test_a_query_ends_when_a_holder_expires(tmp_path, newest):
    async with serve_http(tmp_path) as server:
        client = server.client
        await client.put(f"kv/a?acquire={await client.session(TTL='100s', LockDelay='1m')}")
        await client.put(f"kv/{newest}", b"v")
        indexes = {
            path: (await client.ask(path)).index for path in ("GET kv/a?", "GET kv/?recurse")
        }
        await server.age(199_500)
        queries = [server.connect().ask(f"{path}&index={index}") for path, index in indexes.items()]
        assert ["Session" in each.json[0] for each in await asyncio.gather(*queries)] == [False] * 2


async def test_a_prefix_is_read_again_until_no_expiry_can_get_its_index():
    # 3000 keys were written at 100 ms, and a millisecond has 1024 revisions.
    highest, times = 100 * 1024 + 3000, iter((100, 101, 102))

    async def read():
        now_ms = next(times)
        index = index_of(highest, Removals(0, 1, 1, highest, now_ms * 1024 - 1))
        return Reading(Response(200, b"%d" % now_ms, index.value), index, ())

    store = SimpleNamespace(release=lambda: None)
    assert (await blocking_query(store, read, b"p/", {})).body == b"102"


async def test_a_query_without_a_change_ends_after_its_wait_and_is_not_idle(tmp_path):
    async with serve_http(tmp_path, idle_timeout_seconds=1) as server:
        started = server.services.loop.time()
        reply = await server.client.ask("GET kv/k?index=1&wait=1200ms")
        assert (reply.status, reply.index) == (404, 1)
        assert server.services.loop.time() - started > 1.1


async def test_a_query_ends_when_its_client_leaves_or_sends_more(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        await client.block("kv/k?")
        await waiting(server, 1)
        assert (await client.ask("PUT kv/k")).status == 404
        assert (await client.receive()).json
        await client.block("session/list?")
        await waiting(server, 1)
        client.writer.close()
        await waiting(server, 0)


async def test_a_server_that_stops_answers_its_queries(tmp_path):
    async with serve_in_memory(tmp_path, Settings(listen=LISTEN)) as memory:
        client = HttpClient(*memory.open_stream("consul"))
        await client.block("kv/k?")
        await waiting(memory.server, 1)
    with closing(client.writer):
        reply = await client.receive()
        assert (reply.status, reply.headers["connection"]) == (404, "close")


async def test_the_end_of_a_holder_shows_after_another_port_has_set_its_key(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        await client.put(f"kv/k?acquire={await client.session(TTL='100s', Behavior='delete')}")
        await server.admin.ask(vtp.Set(b"k", b"v"))
        await client.block("kv/k?")
        await waiting(server, 1)
        await server.age(200_000)
        assert "Session" not in (await client.receive()).json[0]
