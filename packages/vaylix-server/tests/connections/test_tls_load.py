"""What TLS may cost: the memory that a connection keeps, and the handshakes of one loop turn."""

from __future__ import annotations

import asyncio
import io
import os
import socket
import ssl
from collections import Counter
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace

import pytest
import trustme
import uvloop

from support.local_cluster import LocalCluster
from vaylix_protocol import Auth, Connection, ConnectionSettings, Get, Ok, Role, Set, Value
from vaylix_server.app.server import compose
from vaylix_server.connections import tls_stream
from vaylix_server.connections.tls_stream import (
    ARRIVING_STEPS_MAX,
    QUEUED_STEPS_MAX,
    RECORD_BYTES_MAX,
)
from vaylix_server.settings import Settings
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import SocketClient, WireClient

pytestmark = pytest.mark.medium
AUTHORITY = trustme.CA()
IDENTITY = AUTHORITY.issue_cert("127.0.0.1")
CROWD = ARRIVING_STEPS_MAX + 6 * QUEUED_STEPS_MAX
on_both_loops = pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)


def run(new_loop, coroutine):
    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(coroutine)


@pytest.fixture
def tls(tmp_path):
    """Return the settings that turn on TLS with client certificates."""
    own, authority = tmp_path / "own.pem", tmp_path / "ca.pem"
    IDENTITY.private_key_and_cert_chain_pem.write_to_path(own)
    AUTHORITY.cert_pem.write_to_path(authority)
    return {"ssl": True, "tls_cert": own, "tls_key": own, "tls_client_ca": authority}


def client_context():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_ecdh_curve("prime256v1")
    AUTHORITY.configure_trust(context)
    IDENTITY.configure_cert(context)
    return context


def address_of(server):
    return "127.0.0.1", int(server.address.rpartition(":")[2])


@asynccontextmanager
async def serve(tls, **more):
    settings = Settings(port=0, storage_backend="memory", **tls, **more)
    async with compose(settings, log=EventLog(io.StringIO())) as server:
        yield server


async def log_in(server, password="vaylix"):
    client, loop = WireClient(), asyncio.get_running_loop()
    await loop.create_connection(lambda: client, *address_of(server), ssl=client_context())
    await client.say_hello()
    assert await client.ask(Auth("vaylix", password)) == Ok()
    return client


@pytest.fixture
def peaks(monkeypatch):
    """Return the most bytes that each buffer of TLS has held; OpenSSL never shrinks one."""
    found = Counter()
    wrap_bio = ssl.SSLContext.wrap_bio

    class Measured(ssl.SSLObject):
        def measure(self):
            for name, buffer in self.buffers.items():
                key = "accepted" if self.server_side else "dialed", name
                found[key] = max(found[key], buffer.pending)

        def read(self, *arguments):
            self.measure()
            return super().read(*arguments)

        def write(self, data):
            count = super().write(data)
            self.measure()
            return count

    def wrap(context, incoming, outgoing, *arguments, **options):
        made = wrap_bio(context, incoming, outgoing, *arguments, **options)
        made.__class__ = type("Both", (Measured, type(made)), {})
        made.buffers = {"in": incoming, "out": outgoing}
        return made

    monkeypatch.setattr(ssl.SSLContext, "wrap_bio", wrap)
    return found


@on_both_loops
def test_a_large_value_does_not_grow_the_buffers_of_its_connection(tls, peaks, new_loop):
    async def talk():
        async with serve(tls) as server:
            client, value = await log_in(server), os.urandom(250_000)
            assert await client.ask_all([Set(b"k", value), Get(b"k")]) == [Ok(), Value(value)]
            client.close()

    run(new_loop, talk())
    for direction in ("in", "out"):
        assert RECORD_BYTES_MAX < peaks["accepted", direction] < 1.1 * RECORD_BYTES_MAX


@on_both_loops
def test_a_link_to_a_slow_node_keeps_no_large_buffer(tls, peaks, tmp_path, new_loop):
    async def talk():
        limits = {"max_value_bytes": 8 << 20, "max_request_payload_bytes": 8 << 20}
        nodes = LocalCluster(tmp_path, count=2).nodes
        first, second = (
            compose(replace(node.settings, **tls, **limits), log=EventLog(io.StringIO()))
            for node in nodes
        )
        async with first, second:
            while not all(
                each.services.cluster.peer_contact().accepted_roles for each in (first, second)
            ):
                await asyncio.sleep(0.01)
            # More than the kernel takes at once. The client's TLS is not measured.
            value = os.urandom(7 << 20)

            def write():
                for server in (first, second):
                    with SocketClient(address_of(server), tls=client_context()) as client:
                        client.login(password=nodes[0].settings.password)
                        if client.ask(Set(b"k", value)) == Ok():
                            return client.ask(Get(b"k"))
                return None

            while (reply := await asyncio.to_thread(write)) is None:
                await asyncio.sleep(0.01)
            assert reply == Value(value)

    run(new_loop, talk())
    assert RECORD_BYTES_MAX < peaks["dialed", "out"] < 100_000
    assert RECORD_BYTES_MAX < peaks["accepted", "in"] < 100_000


class Client:
    """A client whose handshake the test advances, while the server's loop stands still."""

    def __init__(self, stack, server, context):
        self.socket = stack.enter_context(socket.create_connection(address_of(server)))
        self.socket.setblocking(False)
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._in, self._out, server_hostname="127.0.0.1")

    def send_flight(self):
        with suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
        self.socket.sendall(self._out.read())

    def has_answer(self):
        try:
            data = self.socket.recv(65_536)
        except BlockingIOError:
            return False
        assert data, "the server has closed the connection"
        self._in.write(data)
        return True


async def connect_crowd(stack, server, context, count=CROWD):
    crowd = [Client(stack, server, context) for _ in range(count)]
    while len(server.registry.members) < count:
        await asyncio.sleep(0)
    return crowd


async def answers_by_turn(crowd):
    """Return the clients that were answered in each turn of the loop."""
    turns, waiting = [], list(crowd)
    while waiting:
        await asyncio.sleep(0)
        turns.append([client for client in waiting if client.has_answer()])
        waiting = [client for client in waiting if client not in turns[-1]]
    return turns


@on_both_loops
@pytest.mark.parametrize("hello_bytes", [0, 20_000], ids=["usual hello", "two records"])
def test_a_turn_does_a_bounded_number_of_each_step_of_handshakes(tls, new_loop, hello_bytes):
    context = client_context()
    if hello_bytes:
        context.set_alpn_protocols([f"{number:0199}" for number in range(hello_bytes // 200)])

    async def talk():
        async with serve(tls) as server:
            with ExitStack() as stack:
                crowd = await connect_crowd(stack, server, context)
                # The hello, and then the client's certificate, whose answer is a session ticket.
                for _ in range(2):
                    for client in crowd:
                        client.send_flight()
                    most = max(map(len, await answers_by_turn(crowd)))
                    assert QUEUED_STEPS_MAX <= most <= ARRIVING_STEPS_MAX + QUEUED_STEPS_MAX

    run(new_loop, talk())


@on_both_loops
def test_a_handshake_that_begins_after_a_burst_does_not_wait_for_it(tls, new_loop):
    async def talk():
        async with serve(tls) as server:
            with ExitStack() as stack:
                peer, *crowd = await connect_crowd(stack, server, client_context(), 2 * CROWD)
                for client in crowd:
                    client.send_flight()
                for _ in range(3):
                    await asyncio.sleep(0)
                for _ in range(2):
                    peer.send_flight()
                    await answers_by_turn([peer])
                assert not all(client.has_answer() for client in crowd)

    run(new_loop, talk())


async def test_the_wait_in_the_queue_does_not_count_against_the_deadline(tls, monkeypatch):
    loop = asyncio.get_running_loop()
    async with serve(tls, handshake_timeout_seconds=60) as server:
        with ExitStack() as stack:
            crowd = await connect_crowd(stack, server, client_context())
            for client in crowd:
                client.send_flight()
            while not (answered := [client for client in crowd if client.has_answer()]):
                await asyncio.sleep(0)
            clock = loop.time
            monkeypatch.setattr(loop, "time", lambda: clock() + 61)
            queued = [client for client in crowd if client not in answered]
            await answers_by_turn(queued)
            assert len(server.registry.members) == len(queued) == CROWD - ARRIVING_STEPS_MAX
            # The deadline runs again.
            monkeypatch.setattr(loop, "time", lambda: clock() + 122)
            while server.registry.members:
                await asyncio.sleep(0)


def test_while_handshakes_are_queued_new_clients_wait_in_the_kernel(tls):
    async def talk():
        async with serve(tls) as server:
            with ExitStack() as stack:
                context = client_context()
                crowd = await connect_crowd(stack, server, context, 2 * CROWD)
                for client in crowd:
                    client.send_flight()
                for _ in range(2):
                    await asyncio.sleep(0)
                for _ in range(CROWD):
                    Client(stack, server, context)
                for _ in range(8):
                    await asyncio.sleep(0)
                assert 0 < len(server.registry.members) - len(crowd) <= 8

    run(uvloop.new_event_loop, talk())


async def test_a_queued_connection_reads_no_more_and_leaves_the_queue_when_it_ends(tls):
    async with serve(tls) as server:
        with ExitStack() as stack:
            crowd = await connect_crowd(stack, server, client_context())
            queue = server._tls_inbox.queued_steps
            for client in crowd:
                client.send_flight()
            while not queue:
                await asyncio.sleep(0)
            first_reads = {stream: data for stream, (data, _) in queue.items()}
            for client in crowd:
                client.socket.sendall(b"\x14\x03")
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert len(queue) > 2 * QUEUED_STEPS_MAX
            assert all(data is first_reads[stream] for stream, (data, _) in queue.items())
            for session in list(server.registry.members.values()):
                session.abort()
            await asyncio.sleep(0)
            assert not queue
            assert server._tls_inbox.queued_bytes == 0


async def test_the_queue_holds_a_bounded_number_of_bytes_and_loses_no_step(tls, monkeypatch):
    async with serve(tls) as server:
        with ExitStack() as stack:
            crowd = await connect_crowd(stack, server, client_context())
            queue = server._tls_inbox.queued_steps
            monkeypatch.setattr(tls_stream, "QUEUED_BYTES_MAX", 10_000)
            # The second flight shows that the first has given its room back.
            for _ in range(2):
                for client in crowd:
                    client.send_flight()
                while not queue:
                    await asyncio.sleep(0)
                sizes = [len(data) for data, _ in queue.values()]
                assert 10_000 - 2 * max(sizes) < sum(sizes) <= 10_000
                await answers_by_turn(crowd)


@on_both_loops
def test_a_plaintext_client_in_a_burst_is_told_that_the_port_expects_tls(tls, new_loop):
    async def talk():
        async with serve(tls) as server:
            with ExitStack() as stack:
                crowd = await connect_crowd(stack, server, client_context())
                for client in crowd:
                    client.socket.sendall(b"GET / HTTP/1.1\r\n\r\n")
                    client.socket.shutdown(socket.SHUT_WR)
                while server.registry.members:
                    await asyncio.sleep(0)
                assert all(b"expects TLS" in client.socket.recv(1024) for client in crowd)

    run(new_loop, talk())


async def test_each_connection_gets_a_ticket_that_resumes_the_next(tls):
    def visit(address):
        context, session, resumed = client_context(), None, []
        for _ in range(3):
            with (
                socket.create_connection(address, 30) as plain,
                context.wrap_socket(plain, server_hostname=address[0], session=session) as client,
            ):
                client.sendall(Connection(Role.CLIENT, ConnectionSettings()).hello())
                assert client.recv(65_536)
                session = client.session
                resumed.append(client.session_reused)
        return resumed

    async with serve(tls) as server:
        assert await asyncio.to_thread(visit, address_of(server)) == [False, True, True]
