"""The port on a cluster, with TLS, and for clients of other protocols."""

import asyncio
import ssl
from contextlib import ExitStack

import pytest
import trustme

import vaylix_protocol as vtp
from support.http_port import (
    ADMIN,
    LISTEN,
    PASSWORD,
    HttpClient,
    serve_http,
    waiting,
)
from support.local_cluster import LocalCluster, lose_messages, until
from vaylix_server import Settings, compose
from vaylix_server.testing import (
    ClusterProcesses,
)


async def connect(stack, server, token=ADMIN, **options):
    address = server.listener_of("consul").address.split(":")
    client = HttpClient(*await asyncio.open_connection(*address, **options), token)
    stack.callback(client.writer.close)
    return client


@pytest.mark.medium
async def test_any_node_serves_locks_and_watches(tmp_path):
    async with LocalCluster(
        tmp_path, listen=LISTEN, disable_auth=False, password=PASSWORD
    ) as cluster:
        nodes = await cluster.roles()
        with ExitStack() as stack:
            clients = [await connect(stack, node.server, f"vaylix:{PASSWORD}") for node in nodes]
            session = await clients[1].session(TTL="1h")
            for number, node in enumerate(nodes):
                watcher, writer = clients[number], clients[number - 1]
                await watcher.block("kv/?recurse")
                await waiting(node.server, 1)
                assert await writer.put(f"kv/k?flags={number}&acquire={session}", b"v" * 100_000)
                assert (await watcher.receive()).json == [await clients[number - 2].entry("k")]
                assert await watcher.put(f"session/renew/{session}")
                assert (await watcher.ask("GET agent/self")).json["Config"]["NodeName"] == node.name

            async def names_leader():
                address = f"127.0.0.1:{(await cluster.roles())[0].settings.port}"
                return (await clients[1].ask("GET status/leader")).body.decode() == f'"{address}"'

            await until(names_leader)


@pytest.mark.medium
async def test_a_paused_node_refuses_immediately_and_names_the_pause(tmp_path, monkeypatch):
    # A request that waits for an election would outlast the timeout of the client.
    monkeypatch.setattr("vaylix_consul._REPLY_SECONDS", 600)
    async with LocalCluster(
        tmp_path, listen=LISTEN, disable_auth=False, password=PASSWORD
    ) as cluster:
        *_, node = await cluster.roles()
        with ExitStack() as stack:
            earlier, later = [
                await connect(stack, node.server, f"vaylix:{PASSWORD}") for _ in range(2)
            ]
            assert await earlier.put("kv/k")
            assert await node.ask(vtp.PauseReplication()) == vtp.Ok()
            for client in (earlier, later):
                for line in ("GET kv/k", "GET kv/?keys", "PUT kv/k", "PUT session/create"):
                    reply = await client.ask(line)
                    assert reply.status == 500
                    assert b"replication is paused on this node" in reply.body

            assert await node.ask(vtp.ResumeReplication()) == vtp.Ok()
            assert await later.put("kv/k")


@pytest.mark.long
async def test_a_node_without_a_majority_serves_no_data_and_fails_its_check(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_consul._REPLY_SECONDS", 0.5)
    async with LocalCluster(tmp_path, listen=LISTEN) as cluster:
        *_, node = await cluster.roles()
        with ExitStack() as stack:
            client = await connect(stack, node.server)
            lose_messages(monkeypatch, node, lambda _: True)
            for line in ("GET kv/k?stale", "GET kv/?keys", "PUT kv/k"):
                reply = await client.ask(line)
                assert (reply.status, reply.body[-9:]) == (500, b"[SRV-037]")

            async def fails_check():
                return (await client.ask("GET status/leader")).status == 500

            await until(fails_check)
        monkeypatch.undo()


@pytest.mark.long
async def test_a_killed_leader_costs_no_lock_no_watch_and_no_write(tmp_path):
    with (
        ClusterProcesses(tmp_path, f"--listen={LISTEN}", "--disable-auth") as cluster,
        ExitStack() as stack,
    ):
        leader = cluster.wait_for_leader()
        clients = []
        for name, process in cluster.nodes.items():
            if name != leader:
                cluster.wait_until_current(name)
                clients.append(
                    HttpClient(*await asyncio.open_connection(*process.address_of("consul")))
                )
                stack.callback(clients[-1].writer.close)
        holder, watcher = clients
        session = await holder.session(TTL="1h")
        await holder.put(f"kv/lock?acquire={session}")
        await watcher.block("kv/lock?")
        for number in range(20):
            holder.send(f"PUT kv/{number}?cas=0")
            if number == 10:
                cluster.nodes[leader].kill()
            assert (await holder.receive()).json
        assert await holder.put(f"session/renew/{session}")
        assert await holder.put(f"kv/lock?release={session}")
        assert "Session" not in (await watcher.receive()).json[0]


async def test_the_port_uses_the_tls_of_the_server(tmp_path):
    authority, context, pem = trustme.CA(), ssl.create_default_context(), tmp_path / "pem"
    authority.configure_trust(context)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    settings = Settings(
        listen=LISTEN, port=0, data_dir=tmp_path / "data", ssl=True, tls_cert=pem, tls_key=pem
    )
    async with compose(settings) as server:
        with ExitStack() as stack:
            watcher, writer = [await connect(stack, server, ssl=context) for _ in range(2)]
            await watcher.block("kv/k?raw")
            assert await writer.put("kv/k", b"v" * 200_000)
            assert (await watcher.receive()).body == b"v" * 200_000
            assert b"expects TLS" in (await (await connect(stack, server)).ask("GET kv/k")).body
            await watcher.block("kv/k?raw")
            await waiting(server, 1)
        await waiting(server, 0)


async def test_a_redis_client_is_told_that_this_is_the_wrong_port(tmp_path):
    async with serve_http(tmp_path) as server:
        server.client.writer.write(b"*1\r\n$4\r\nPING\r\n")
        assert (await server.client.reader.read()).startswith(
            b"-ERR this is the consul (HTTP) port"
        )
