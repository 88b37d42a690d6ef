"""Refusals at --max-connections show in the metrics and in HEALTH, and fail no probe."""

import asyncio
from contextlib import ExitStack, asynccontextmanager

import vaylix_protocol as vtp
from support.local_cluster import LocalNode, until
from vaylix_server.connections import registry
from vaylix_server.settings import Settings
from vaylix_server.testing import WireClient, free_ports


@asynccontextmanager
async def full_server(tmp_path):
    settings = Settings(
        port=free_ports(1)[0],
        data_dir=tmp_path / "data",
        disable_auth=True,
        max_connections=1,
        listen="resp=127.0.0.1:0,consul=127.0.0.1:0",
        http_bind="127.0.0.1:0",
    )
    await (node := LocalNode(settings, ())).start()
    try:
        yield node
    finally:
        await node.stop()


async def exchange(address, request):
    reader, writer = await asyncio.open_connection(*address.split(":"))
    writer.write(request)
    reply = await reader.read()
    writer.close()
    return reply


def get(path):
    return b"GET %s HTTP/1.1\r\nHost: localhost\r\n\r\n" % path


async def refused_count(node):
    return int((await node.fields(vtp.Metrics())).get("vaylix.server.connection.refused.count", 0))


async def test_each_port_reports_its_refusals_and_probes_pass(tmp_path, monkeypatch):
    async with full_server(tmp_path) as full:
        server = full.server
        resp, http = (server.listener_of(name).address for name in ("resp", "consul"))
        assert b"SRV-003" in await exchange(server.address, WireClient().connection.hello())
        assert b"max number of clients" in await exchange(resp, b"PING\r\n")
        assert b" 429 " in await exchange(http, get(b"/v1/kv/k"))
        assert b" 200 " in await exchange(http, get(b"/v1/status/leader"))
        for probe in (b"/livez", b"/readyz", b"/trafficz"):
            assert b" 200 " in await exchange(server.http.address, get(probe))
        assert await refused_count(full) == 3
        health = await full.health()
        assert (health["ready"], health["reason"].split(":")[0]) == ("true", "connections_refused")

        monkeypatch.setattr(registry, "REFUSAL_REPORT_SECONDS", 0)
        await exchange(resp, b"PING\r\n")
        await full.wait_for(status="ready", reason="none")


async def test_a_connection_that_a_burst_displaces_before_its_hello_counts(tmp_path):
    async with full_server(tmp_path) as full:
        with ExitStack() as stack:
            for _ in range(registry.BEYOND_SLOTS_MAX + 1):
                _, writer = await asyncio.open_connection(*full.server.address.split(":"))
                stack.callback(writer.close)
            assert await until(lambda: refused_count(full)) == 1
