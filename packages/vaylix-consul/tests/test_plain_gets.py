"""A plain GET takes the native path, and is answered as any other read is."""

import asyncio
from contextlib import ExitStack
from itertools import product

import pytest

import vaylix_protocol as vtp
from support.http_port import ADMIN, LISTEN, HttpClient, request, serve_http
from support.local_cluster import LocalCluster
from vaylix_storage.encoded import IS_NATIVE


async def test_a_plain_get_gets_the_response_of_a_query_and_has_its_name_in_the_metrics(tmp_path):
    async with serve_http(tmp_path, http_bind="127.0.0.1:0") as server:
        client, metrics = server.client, server.services.metrics
        await client.put("kv/plain", b"v")
        await client.put("kv/empty")
        await client.put("kv/%22%C3%BC%20", b"\xff")
        await client.put(f"kv/held?flags=7&acquire={await client.session()}", b"v")
        await client.put("kv/deleted")
        await client.ask("DELETE kv/deleted")
        keys, before = (
            ("plain", "empty", "%22%C3%BC%20", "held", "deleted"),
            metrics.fast_path_reads,
        )
        for line in (f"GET kv/{key}?{query}" for key in keys for query in ("", "raw")):
            assert await client.ask(line) == await client.ask(f"{line}&index=0")
        assert metrics.fast_path_reads - before == 10 * IS_NATIVE
        counts = {name: sum(each.counts) for name, each in metrics.histograms.requests.items()}
        assert (counts["kv_get"], "read" in counts) == (20, False)


async def test_a_plain_get_follows_the_grants_of_its_user(tmp_path):
    async with serve_http(tmp_path) as server:
        ann = await server.user(read="exact app/*")
        for key in ("exact", "app/k", "foreign"):
            await server.client.put(f"kv/{key}")
        statuses = [
            (await ann.ask(f"GET kv/{key}")).status for key in ("exact", "app/k", "foreign")
        ]
        assert statuses == [200, 200, 403]
        await server.admin.ask(vtp.RevokePermission("read", "app/*", "app"))
        assert (await ann.ask("GET kv/app/k")).status == 403


async def test_repeated_headers_do_not_get_the_login_of_a_request_in_between(tmp_path):
    async with serve_http(tmp_path) as server:
        client = await server.user(read="app/*")
        ann = client.token
        assert [(await client.ask("GET kv/app/k")).status for _ in range(3)] == [404] * 3
        client.token = ADMIN
        await client.put("kv/secret")
        client.token = ann
        assert (await client.ask("GET kv/secret")).status == 403


@pytest.mark.parametrize("audits", [False, True])
async def test_a_get_counts_once_whatever_its_outcome(tmp_path, audits):
    async with serve_http(tmp_path, http_bind="127.0.0.1:0", audit_commands=audits) as server:
        ann = await server.user(read="exact app/*")
        await server.client.put("kv/app/k")
        keys = ("app/none", "app/k", "app/k", "exact", "foreign", "app/" + "k" * 999)
        statuses = [(await ann.ask(f"GET kv/{key}")).status for key in keys]
        assert statuses == [404, 200, 200, 404, 403, 404]
        assert sum(server.services.metrics.histograms.requests["kv_get"].counts) == len(keys)
    recorded = (tmp_path / "data" / "audit.log").read_text().count('"KV_GET"')
    assert recorded == (len(keys) if audits else statuses.count(403))


async def test_large_values_wait_for_memory_and_only_the_first_is_read_twice(tmp_path):
    async with serve_http(tmp_path) as server:
        client, metrics, budget = server.client, server.services.metrics, server.services.budget
        await client.put("kv/large", b"v" * 100_000)
        assert budget.try_acquire(2**40)
        count = metrics.plugin_requests
        client.send("GET kv/large")
        assert await server.connect().put("kv/small")
        assert metrics.plugin_requests == count + 1
        budget.release(2**40)
        await client.receive()
        count = metrics.fast_path_reads
        for key in ("large", "large", "small", "small"):
            assert await client.entry(key)
        assert metrics.fast_path_reads - count == IS_NATIVE


async def test_gets_may_be_cut_at_any_byte(tmp_path):
    async with serve_http(tmp_path) as server:
        client = server.client
        for key in "ab":
            await client.put(f"kv/{key}", key.encode())
        stream = request("GET kv/a?raw") + request("GET kv/b?raw")
        for cut in range(1, len(stream)):
            for part in (stream[:cut], stream[cut:]):
                client.writer.write(part)
                for _ in range(3):
                    await asyncio.sleep(0)
            assert [(await client.receive()).body for _ in range(2)] == [b"a", b"b"]


async def test_a_repeated_get_of_a_dropped_user_is_refused(tmp_path):
    async with serve_http(tmp_path) as server:
        ann = await server.user(read="app/*")
        assert [(await ann.ask("GET kv/app/k")).status for _ in range(3)] == [404] * 3
        assert await server.admin.ask(vtp.DropUser("ann")) == vtp.Ok()
        assert (await ann.ask("GET kv/app/k")).status == 403


async def connect(stack, node):
    address = node.server.listener_of("consul").address.split(":")
    client = HttpClient(*await asyncio.open_connection(*address))
    stack.callback(client.writer.close)
    return client


async def begin_get(client, node, value):
    """Store a value, and return when the node has taken up a GET of it."""
    await client.put("kv/k", value)
    metrics = node.server.services.metrics
    count = metrics.requests
    client.send("GET kv/k?raw")
    while IS_NATIVE and metrics.requests == count:
        await asyncio.sleep(0)


async def test_input_and_its_end_may_follow_a_get_that_waits_for_the_cluster(tmp_path):
    async with LocalCluster(tmp_path, listen=LISTEN) as cluster:
        with ExitStack() as stack:
            for node, value in product(await cluster.roles(), (b"small", b"large" * 20_000)):
                client = await connect(stack, node)
                await begin_get(client, node, value)
                assert (await client.receive()).body == value
                await begin_get(client, node, value)
                client.writer.write(request("PUT kv/k", b"next") + request("GET kv/k?raw"))
                assert [(await client.receive()).body for _ in range(3)] == [
                    value,
                    b"true",
                    b"next",
                ]
                await begin_get(client, node, value)
                client.writer.write_eof()
                assert (await client.reader.read()).endswith(b"\r\n" + value)


async def test_a_plain_get_outlasts_an_election(tmp_path):
    async with LocalCluster(tmp_path, listen=LISTEN) as cluster:
        with ExitStack() as stack:
            leader, *followers = await cluster.roles()
            clients = [await connect(stack, node) for node in followers]

            async def read_until(client, value):
                while (reply := await client.ask("GET kv/k?raw")).body != value:
                    assert reply.body == b"old"

            writer = await connect(stack, followers[0])
            await writer.put("kv/k", b"old")
            readers = asyncio.gather(*(read_until(client, b"new") for client in clients))
            await leader.stop()
            await cluster.roles()
            await writer.put("kv/k", b"new")
            await readers
