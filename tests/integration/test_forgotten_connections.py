"""A firewall drops the packets of the open connections of clients, and lets new ones pass."""

import asyncio
import ctypes
import os
import socket
import struct
import sys
import threading
from contextlib import AsyncExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from support.client_kinds import KINDS, call, following, opened
from support.local_cluster import LocalCluster, LocalNode, until
from support.logins import issuer as issuer  # noqa: PLC0414 - a fixture
from vaylix_client import connect
from vaylix_client._connection import leader_watch
from vaylix_server.testing import WireClient

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

SILENT_SECONDS = 0.3
SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
# The BPF program `ret #0`, which drops each packet before TCP sees it.
DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
# A busy machine must not cause an election, which would replace the connections, too.
STABLE = {"replication_election_timeout_min_ms": 1500, "replication_election_timeout_max_ms": 2000}


@pytest.fixture(autouse=True)
def short_silence(monkeypatch):
    monkeypatch.setattr(leader_watch, "UNANSWERED_SECONDS", 0.1)
    monkeypatch.setattr(leader_watch, "SILENT_SECONDS", SILENT_SECONDS)


def sockets_of_this_process():
    """Yield a copy of each connected TCP socket."""
    for name in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if str(name.readlink()).startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name.name))) as sock:
                    if sock.family == socket.AF_INET and sock.getpeername():
                        yield sock


class Firewall:
    """Knows the connections that are opened to the nodes of a cluster after it is made."""

    def __init__(self, cluster):
        self._ports = {node.settings.port for node in cluster.nodes}
        self._earlier = {(s.getsockname(), s.getpeername()) for s in sockets_of_this_process()}

    @contextmanager
    def forgetting(self, *, passes_requests=False):
        """Drop the packets to the clients, and unless `passes_requests` those to the nodes."""
        program = struct.pack("HP", 1, ctypes.addressof(DROP_ALL))
        forgotten = set()
        for sock in sockets_of_this_process():
            own, peer = ends = sock.getsockname(), sock.getpeername()
            is_dropped = peer[1] in self._ports or (own[1] in self._ports and not passes_requests)
            if is_dropped and ends not in self._earlier:
                sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)
                forgotten.add(ends)
        assert forgotten
        yield
        for sock in sockets_of_this_process():
            with suppress(OSError):
                if (sock.getsockname(), sock.getpeername()) in forgotten:
                    sock.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)


def url_of(*nodes):
    return "vaylix://" + ",".join(f"127.0.0.1:{node.settings.port}" for node in nodes)


async def open_all_kinds(stack, url, **options):
    """Return a client of each kind, which has counted once under the name of its kind."""
    clients = {}
    for kind in KINDS:
        clients[kind] = await stack.enter_async_context(opened(kind, url, **options))
        await call(clients[kind].set, kind, "1")
    return clients


async def count_all(clients):
    return await asyncio.gather(*(call(client.incr, kind) for kind, client in clients.items()))


@pytest.mark.parametrize("passes_requests", [False, True])
async def test_a_write_on_a_forgotten_connection_is_applied_once(tmp_path, passes_requests):
    async with LocalCluster(tmp_path, follower_mode="serve", **STABLE) as cluster:
        leader, follower, other = await cluster.roles()
        for url in (url_of(leader, follower, other), url_of(leader), url_of(follower)):
            async with AsyncExitStack() as stack:
                firewall = Firewall(cluster)
                clients = await open_all_kinds(stack, url)
                with firewall.forgetting(passes_requests=passes_requests):
                    assert await count_all(clients) == [2] * len(KINDS)
                assert await count_all(clients) == [3] * len(KINDS)


async def test_a_write_that_the_old_connection_delivers_late_is_not_applied(tmp_path):
    async with LocalCluster(tmp_path, **STABLE) as cluster:
        leader, *_ = nodes = await cluster.roles()
        firewall, sessions = Firewall(cluster), leader.server.services.clients
        earlier = set(sessions)
        async with await connect(url_of(*nodes)) as client:
            await client.set("n", "1")
            (old,) = set(sessions) - earlier
            with firewall.forgetting():
                assert await client.incr("n") == 2

            # The kernel retransmits the request of the closed socket, and then its end.
            async def has_ended():
                return old not in sessions

            await until(has_ended)
            assert await client.get("n") == b"2"


async def test_a_forgotten_connection_with_tls_is_replaced(tmp_path, issuer, monkeypatch):
    async def connect_with_tls(node):
        loop, context = asyncio.get_running_loop(), issuer.context("db1")
        port = node.settings.port
        _, client = await loop.create_connection(WireClient, "127.0.0.1", port, ssl=context)
        stack.callback(client.close)
        await client.say_hello()
        return client

    monkeypatch.setattr(LocalNode, "connect", connect_with_tls)
    async with AsyncExitStack() as stack, LocalCluster(tmp_path, **issuer.tls, **STABLE) as cluster:
        url, firewall = url_of(*await cluster.roles()), Firewall(cluster)
        pem = issuer.certificate("web")
        files = {"ca_cert": issuer.ca, "client_cert": pem, "client_key": pem}
        async with AsyncExitStack() as clients_stack:
            clients = await open_all_kinds(clients_stack, f"{url}?ssl=true&auth=false", **files)
            with firewall.forgetting():
                assert await count_all(clients) == [2] * len(KINDS)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_watch_and_the_wait_for_a_lock_go_on(tmp_path, kind, monkeypatch):
    monkeypatch.setattr("vaylix_client._commands.watches.GRACE_SECONDS", 1.0)
    async with LocalCluster(tmp_path, **STABLE) as cluster, AsyncExitStack() as stack:
        leader, *_ = nodes = await cluster.roles()
        holder = await stack.enter_async_context(await connect(url_of(*nodes)))
        held = holder.lock("lock", ttl=60)
        await held.acquire()
        firewall = Firewall(cluster)
        async with opened(kind, url_of(*nodes)) as client:
            watch, lock = client.watch("k"), client.lock("lock", ttl=60, wait=25)
            await following(watch)
            state, acquire = following(watch), asyncio.ensure_future(call(lock.acquire))

            async def are_waiting():
                metrics = leader.server.services.metrics
                return metrics.connections_waiting == metrics.streams_open == 1

            await until(are_waiting)
            with firewall.forgetting():
                await holder.set("k", "new")
                await held.release()
                assert (await state).value == b"new"
                await acquire
            await call(lock.release)


async def test_without_recovery_the_calls_wait_for_the_network(tmp_path):
    async with LocalCluster(tmp_path, **STABLE) as cluster:
        url, firewall = url_of(*await cluster.roles()), Firewall(cluster)
        async with (
            await connect(url, recover=False) as reader,
            await connect(url, recover=False) as writer,
        ):
            await writer.set("n", "1")
            with firewall.forgetting():
                write = asyncio.create_task(writer.incr("n"))
                read = asyncio.create_task(reader.get("n"))
                await asyncio.sleep(3 * SILENT_SECONDS)
            assert await write == 2
            assert await read in {b"1", b"2"}


async def test_writes_that_wait_for_hung_disks_keep_their_connections(tmp_path, monkeypatch):
    def hanging_sync(descriptor, sync=os.fdatasync):
        has_hung.set()
        disks_work.wait()
        sync(descriptor)

    disks_work, has_hung = threading.Event(), threading.Event()
    async with (
        LocalCluster(tmp_path, replication_ack_timeout_ms=30_000, **STABLE) as cluster,
        AsyncExitStack() as stack,
    ):
        leader, *_ = nodes = await cluster.roles()
        clients = {}
        for kind in ("asyncio", "blocking"):
            for recover in (True, False):
                client = await stack.enter_async_context(
                    opened(kind, url_of(*nodes), recover=recover)
                )
                clients[f"{kind} {recover}"] = client
                await call(client.set, f"{kind} {recover}", "1")
        sessions = set(leader.server.services.clients)
        monkeypatch.setattr(os, "fdatasync", hanging_sync)
        stack.callback(disks_work.set)
        writes = asyncio.create_task(count_all(clients))
        await asyncio.sleep(4 * SILENT_SECONDS)
        assert has_hung.is_set()
        assert not writes.done()
        disks_work.set()
        assert await writes == [2] * len(clients)
        assert sessions <= set(leader.server.services.clients)
