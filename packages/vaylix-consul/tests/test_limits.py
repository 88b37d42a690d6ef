"""No client stalls the loop or exhausts the memory, and input past a limit is refused at once."""

import asyncio
import tracemalloc

import pytest

import vaylix_protocol as vtp
from support.http_port import (
    ADMIN,
    operation,
    request,
    serve_http,
    waiting,
)
from vaylix_server.connections.registry import SPARE_SLOTS
from vaylix_server.wire_protocols import SpareSlot

LARGEST = b"v" * 512 * 1024
CHUNKED = "Transfer-Encoding: chunked"


async def most_requests_in_one_turn(server, count):
    """Watch the loop until the port has answered so many requests in all."""
    metrics = server.services.metrics
    most = metrics.plugin_requests
    while (before := metrics.plugin_requests) < count:
        await asyncio.sleep(0)
        most = max(most, metrics.plugin_requests - before)
    return most


@pytest.mark.parametrize("has_login", [False, True])
async def test_slow_headers_end_at_the_timeout(tmp_path, has_login):
    async with serve_http(
        tmp_path, handshake_timeout_seconds=1 + 60 * has_login, idle_timeout_seconds=1
    ) as server:
        client = server.connect()
        if has_login:
            await client.ask("GET kv/k")
        client.writer.write(b"GET /v1/kv/k HTTP/1.1\r\nSlow: ")
        async with asyncio.timeout(30):
            while not client.reader.at_eof() and not client.writer.is_closing():
                client.writer.write(b"a")
                await asyncio.sleep(0.05)
        assert server.services.metrics.idle_disconnects


async def test_a_refusal_before_the_end_of_a_request_comes_at_once_and_closes(tmp_path):
    huge = f"Content-Length: {10**12}"
    cases = [
        (b"GET /" + b"a" * 16384, 431, b"16384 bytes"),
        (request("GET kv/k", b"", *["A: b"] * 100), 431, b"100 headers"),
        (request("GET kv/k?" + "a&" * 100), 400, b"100 parameters"),
        (request("PUT kv/k", b"", huge), 413, b"too large"),
        (request("PUT kv/k", b"", huge, token=None), 403, b"token"),
        (request("PUT kv/k", b"", CHUNKED, "Expect: 100-continue", token="a:b"), 403, b"token"),
        (request("PUT kv/k", b"", CHUNKED) + b"ffffff\r\n" + LARGEST + b"more", 413, b"too large"),
        (request("PUT kv/k", b"", CHUNKED) + b"0\r\nA: " + LARGEST * 2, 413, b"too large"),
        (request("PUT kv/k", b"0\r\n\r\n", CHUNKED), 400, b"Content-Length"),
        (b"GET /v1/kv/k HTTP/1.1\n\n", 400, b"not valid HTTP"),
    ]
    async with serve_http(tmp_path) as server:
        for data, status, text in cases:
            client = server.connect()
            client.writer.write(data)
            reply = await client.receive()
            assert (reply.status, reply.headers["connection"]) == (status, "close"), data[:80]
            assert text in reply.body
        assert await server.expiries() == {}


async def test_a_client_can_finish_sending_a_refused_body(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        assert (
            await client.ask("PUT kv/k", b"", f"Content-Length: {len(LARGEST) + 1}")
        ).status == 413
        assert await server.connect().put("kv/k", LARGEST)
        assert not client.reader.at_eof()
        client.writer.write(LARGEST + b"v" + request("DELETE kv/k"))
        assert await client.reader.read() == b""
        assert (await server.connect().ask("GET kv/k?raw")).body == LARGEST


async def test_a_body_is_asked_for_after_the_login(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        assert (await client.ask("PUT kv/k", b"", CHUNKED, "Expect: 100-continue")).status == 100
        client.writer.write(b"80000\r\n" + LARGEST + b"\r\n0\r\n\r\n")
        assert (await client.receive()).json


async def test_deep_or_long_json_is_refused(tmp_path):
    async with serve_http(tmp_path) as server:
        for path in ("txn", "session/create"):
            for body in (b"[" * 500_000, b'{"a":' * 100_000, b"9" * 500_000):
                assert (await server.client.ask(f"PUT {path}", body)).status == 400
        assert (await server.client.ask("PUT txn", [operation("get", "k")] * 129)).status == 413


async def test_a_request_reads_at_most_16_mib(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        await server.fill("p/", 68, b"v" * 250_000)
        assert b"16 MiB" in (await client.ask("GET kv/p/?recurse")).body
        assert b"16 MiB" in (await client.ask("PUT txn", [operation("get", "p/00000")] * 128)).body
        assert len((await client.ask("GET kv/p/0000?recurse")).json) == 10
        assert len((await client.ask("GET kv/p/?keys")).json) == 68
        assert (await client.ask("DELETE kv/p/?recurse")).json
        assert await server.expiries() == {}


@pytest.mark.medium
async def test_a_prefix_beyond_10_000_keys_can_be_listed_and_deleted_but_not_watched(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        await server.fill("p/", 10_001)
        reply = await client.ask("GET kv/p/?keys")
        assert len(reply.json) == 10_001
        assert (
            b"10000 stored keys" in (await client.ask(f"GET kv/p/?keys&index={reply.index}")).body
        )
        assert (
            b"2000 stored keys" in (await client.ask("PUT txn", [operation("get-tree", "p/")])).body
        )
        steps = [operation("get-tree", "p/00"), operation("set", "k")]
        assert b"256 keys" in (await client.ask("PUT txn", steps)).body
        assert (await client.ask("DELETE kv/p/?recurse")).json
        assert await server.expiries() == {}


@pytest.mark.parametrize(("line", "token"), [("GET kv/?keys", ADMIN), ("GET status/leader", None)])
async def test_a_long_pipeline_leaves_turns_to_other_clients(tmp_path, line, token):
    async with serve_http(tmp_path) as server:
        server.client.writer.write(request(line, token=token) * 1000)
        most = asyncio.create_task(most_requests_in_one_turn(server, 1000))
        assert {(await server.client.receive()).status for _ in range(1000)} == {200}
        assert await most < 1000


async def test_clients_that_do_not_read_or_finish_are_evicted_at_the_budget(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_server.app.composition.budget_bytes", lambda _: 4_000_000)
    for name, data in (
        ("reads", request("GET kv/k") * 200),
        ("bodies", request("PUT kv/k", LARGEST)[:-1]),
    ):
        (tmp_path / name).mkdir()
        async with serve_http(tmp_path / name) as server, asyncio.timeout(100):
            await server.client.put("kv/k", LARGEST)
            for _ in range(8):
                client = server.connect()
                await client.ask("GET kv/none")
                client.writer.write(data)
            while not server.services.metrics.connections_evicted:
                await asyncio.sleep(0.01)
            assert await server.client.put("kv/other")
            assert server.services.metrics.plugin_requests < 50


async def test_a_blocked_query_holds_no_value_and_no_reservation(tmp_path):
    async with serve_http(tmp_path) as server:
        await server.client.put("kv/k", LARGEST)
        indexes = {
            path: (await server.client.ask(path)).index for path in ("GET kv/k?", "GET kv/?recurse")
        }
        tracemalloc.start()
        try:
            for path, index in [*indexes.items()] * 20:
                server.connect().send(f"{path}&index={index}")
            await waiting(server, 40)
            assert tracemalloc.get_traced_memory()[0] < 10 * len(LARGEST)
        finally:
            tracemalloc.stop()
        assert server.services.budget.reserved_bytes == 0


@pytest.mark.parametrize("count", [500, pytest.param(10_000, marks=pytest.mark.long)])
async def test_many_open_queries_are_answered_a_few_in_each_turn(tmp_path, count):
    async with serve_http(tmp_path, max_connections=count + 1) as server:
        watchers = []
        while len(watchers) < count:
            watchers += [server.connect() for _ in range(100)]
            for each in watchers[-100:]:
                each.send("GET kv/k?raw&index=1")
            await waiting(server, len(watchers))
        assert (await server.client.ask("GET kv/k")).status == 429
        server.admin.send(vtp.Set(b"k", b"v"))
        assert await most_requests_in_one_turn(server, count) <= 100
        assert {(await each.receive()).body for each in watchers} == {b"v"}


async def test_a_large_listing_waits_for_memory_and_small_requests_do_not(tmp_path):
    async with serve_http(tmp_path) as server:
        await server.fill("p/", 200)
        await server.client.ask("GET kv/k")
        budget, size = server.services.budget, 2**40
        count = server.services.metrics.plugin_requests
        assert budget.try_acquire(size)
        server.client.send("GET kv/p/?recurse")
        other = server.connect()
        assert await other.put("kv/k")
        assert len((await other.ask("GET kv/k?recurse")).json) == 1
        assert server.services.metrics.plugin_requests == count + 2
        budget.release(size)
        assert len((await server.client.receive()).json) == 200


async def test_checks_and_writes_have_spare_slots_that_watchers_cannot_take(tmp_path, monkeypatch):
    monkeypatch.setitem(SPARE_SLOTS, SpareSlot.WRITE, 2)
    async with serve_http(tmp_path, max_connections=2) as server:
        session = await server.client.session(TTL="1m")
        await server.client.block("kv/k?")
        await waiting(server, 1)
        for _ in range(3):
            assert (await server.connect().ask("GET kv/k?index=1")).status == 429
            for line, token in (
                ("GET status/leader", None),
                (f"PUT session/renew/{session}", ADMIN),
            ):
                client = server.connect(token)
                reply = await client.ask(line)
                assert (reply.status, reply.headers["connection"]) == (200, "close")
                assert await client.reader.read() == b""


async def test_an_upload_that_stalls_loses_its_spare_slot(tmp_path, monkeypatch):
    monkeypatch.setitem(SPARE_SLOTS, SpareSlot.WRITE, 2)
    async with serve_http(tmp_path, max_connections=2) as server:
        await server.client.put("kv/k")
        writers = [server.connect() for _ in range(3)]
        head = ("PUT kv/k", b"", "Content-Length: 1", "Expect: 100-continue")
        assert [(await each.ask(*head)).status for each in writers] == [100] * 3
        assert await writers[0].reader.read() == b""
        for each in writers[1:]:
            each.writer.write(b"v")
            assert (await each.receive()).json


async def test_writes_in_all_their_spare_slots_keep_no_check_out(tmp_path, monkeypatch):
    monkeypatch.setitem(SPARE_SLOTS, SpareSlot.WRITE, 1)
    async with serve_http(tmp_path, max_connections=2, disable_auth=True) as server:
        await server.client.put("kv/k", b"v" * 100_000)
        # This transaction waits for memory.
        assert server.services.budget.try_acquire(2**40)
        slow = server.connect()
        slow.send("PUT txn", [operation("get", "k")])
        assert (await server.connect().ask("PUT kv/other")).status == 429
        assert (await server.connect(None).ask("GET status/leader")).status == 200
        server.services.budget.release(2**40)
        assert (await slow.receive()).status == 200
