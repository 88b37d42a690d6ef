"""Faults and repairs leave no reference cycles, which keep their memory until a full collection."""

from __future__ import annotations

import asyncio
import errno
import ssl
import sys

import pytest
import trustme

import vaylix_protocol as vtp
from support.backup_site import site, wait_for_reason  # noqa: F401
from support.cycles import cyclic_garbage
from support.faulty_volume import FaultyVolume
from support.http_port import HttpClient
from support.local_cluster import LocalCluster, until
from support.resp import Failure, RespClient
from vaylix_server import compose
from vaylix_server.settings import Settings
from vaylix_server.testing import free_ports, serve_in_memory

pytestmark = pytest.mark.medium
# The server's full collections free these.
has_cycles_of_python = pytest.mark.xfail(
    sys.version_info < (3, 11, 2),
    reason="`create_connection` and `asynccontextmanager` keep exceptions in cycles",
    raises=AssertionError,
    strict=False,
)


def test_a_cycle_is_found():
    with cyclic_garbage() as garbage:
        cycle = [Settings()]
        cycle.append(cycle)
        del cycle
    assert garbage.total() == 1


async def test_failed_uploads_leave_no_cycles(site):  # noqa: F811
    def refuse():
        raise OSError(errno.ENOSPC, "the store is full")

    async with site.server() as client:
        await site.write(client, b"before")
        with cyclic_garbage() as garbage:
            site.fault = refuse
            await client.ask(vtp.Set(b"k", b"during"))
            await wait_for_reason(client, "backup")
            site.fault = lambda: None
            await site.write(client, b"after")
    assert not garbage


@has_cycles_of_python
async def test_a_full_disk_leaves_no_cycles(tmp_path, monkeypatch):
    volume = FaultyVolume(tmp_path, monkeypatch)
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        await client.ask(vtp.Set(b"k", b"v"))
        with cyclic_garbage() as garbage:
            volume.fill(0)
            for command in (vtp.Save(), vtp.BackupTo("dump"), vtp.RestoreFrom("absent")):
                assert isinstance(await client.ask(command), vtp.ErrorReply)
            volume.heal()
            for command in (vtp.Save(), vtp.BackupTo("dump"), vtp.RestoreFrom("dump")):
                assert not isinstance(await client.ask(command), vtp.ErrorReply)
    assert not garbage


@has_cycles_of_python
async def test_failovers_leave_no_cycles(tmp_path):
    async with LocalCluster(tmp_path, follower_mode="serve", wal_retain_segments=1) as cluster:
        # The parts of a server refer to each other, and end with its process.
        stopped = []
        await cluster.roles()
        with cyclic_garbage() as garbage:
            for _ in range(2):
                old, *_ = await cluster.roles()
                stopped.append(old.server)
                await old.stop()
                leader, follower = await cluster.roles()
                for _ in range(3):
                    assert await follower.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
                    assert await leader.ask(vtp.Save()) == vtp.Ok()
                await old.start()
            await cluster.roles()
    assert not garbage


async def test_refused_peers_leave_no_cycles(tmp_path):
    async with LocalCluster(tmp_path, count=2) as cluster:
        leader, _ = await cluster.roles()
        upstream = f"127.0.0.1:{leader.settings.port}"
        with cyclic_garbage() as garbage:
            replica = await cluster.add("r", replication_upstream=upstream, password="wrong")
            await replica.wait_for_line("no link to")
    assert not garbage


async def use_redis_port(streams):
    client = RespClient(*streams)
    assert isinstance(await client.ask("AUTH wrong"), Failure)
    await client.ask_all("AUTH vaylix", "SET k v", "WATCH k", "MULTI", "INCR k", "EXEC")
    for command in ("HGET k f", "UNKNOWN", "EVAL error() 0", "EVAL ( 0"):
        assert isinstance(await client.ask(command), Failure)
    await client.ask_all("MULTI", "SET k w")


async def use_http_port(streams):
    client = HttpClient(*streams)
    await client.put(f"kv/lock?acquire={await client.session(TTL='10s')}")
    assert (await client.ask("PUT txn", b"{")).status == 400
    await client.block("kv/lock?wait=1m")


async def send_nonsense(streams):
    reader, writer = streams
    writer.write(b"*nonsense that is long enough\r\n\r\n")
    await reader.read()


async def test_failed_requests_and_lost_connections_leave_no_cycles(tmp_path):
    authority, tls, pem = trustme.CA(), ssl.create_default_context(), tmp_path / "server.pem"
    authority.configure_trust(tls)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    _, resp, http = ports = free_ports(3)
    settings = Settings(
        data_dir=tmp_path / "data",
        port=ports[0],
        listen=f"resp=127.0.0.1:{resp},consul=127.0.0.1:{http}",
        ssl=True,
        tls_cert=pem,
        tls_key=pem,
    )
    visits = [(use_redis_port, resp, tls), (use_http_port, http, tls)]
    visits += [(send_nonsense, port, context) for port in ports for context in (tls, None)]

    async def all_have_left():
        return not server.services.clients

    async with compose(settings) as server:
        with cyclic_garbage() as garbage:
            for visit, port, context in visits * 2:
                streams = await asyncio.open_connection("127.0.0.1", port, ssl=context)
                await visit(streams)
                streams[1].transport.abort()
            server.reload()
            await until(all_have_left)
    assert not garbage
