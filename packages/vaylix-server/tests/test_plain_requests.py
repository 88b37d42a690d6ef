"""The native form of plain GETs and SETs does what the Python form does, byte for byte."""

from __future__ import annotations

import asyncio
import re
import socket
import tempfile
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
import uvloop
from hypothesis import HealthCheck, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

import vaylix_protocol as vtp
from support.backends import OF_TEST, FailingBackend
from vaylix_protocol.grammar import parse_command
from vaylix_protocol.testing import ConnectedPair
from vaylix_server.connections.sender import Sender
from vaylix_server.plain_requests import PlainRun, take_plain
from vaylix_server.settings import Settings
from vaylix_server.state.machine import StateMachine
from vaylix_server.testing import WireClient, serve_in_memory
from vaylix_storage import BatchKind, Keyspace

pytestmark = pytest.mark.skipif(
    take_plain is None, reason="the native module is not built here, or VAYLIX_PURE is set"
)

KEYS = st.sampled_from([b"", b"a", b"ab", b"b", b"k" * 300, "ä".encode()])
# Around the sizes at which entries are packed, replies compressed, and log items longer.
VALUES = st.sampled_from([b"", b"1", b"x" * 255, b"y" * 256, b"v" * 448, b"w" * 449, b"z" * 70_000])
PLAIN = st.one_of(st.builds(vtp.Get, KEYS), st.builds(vtp.Set, KEYS, VALUES))
OTHERS = st.one_of(
    st.builds(vtp.Set, KEYS, VALUES, st.sampled_from(vtp.SetCondition)),
    st.builds(vtp.Set, KEYS, VALUES, expiration=st.just(vtp.Expiration(vtp.TimeUnit.SECONDS, 999))),
    st.builds(vtp.Incr, KEYS),
    st.builds(vtp.Del, st.lists(KEYS, max_size=3).map(tuple)),
    st.just(vtp.Clear()),
)
METADATA = st.sampled_from([vtp.NO_METADATA] * 9 + [vtp.Metadata(sequence=1)])
REQUESTS = st.lists(st.tuples(PLAIN | PLAIN | PLAIN | OTHERS, METADATA), min_size=1, max_size=40)
# As the size of chunks: each frame by itself, once those before it are answered.
ONE_BY_ONE = 0
SLOWLY = hypothesis_settings(
    max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)


class Damage(NamedTuple):
    """Bits to turn over in one byte, counted from the end; none where that is 0."""

    offset: int
    bits: int

    def apply(self, data: bytes) -> bytes:
        damaged = bytearray(data)
        damaged[-1 - self.offset % len(data)] ^= self.bits
        return bytes(damaged)


DAMAGE = st.builds(Damage, st.integers(0, 5_000), st.sampled_from([0, 0, 1, 4, 128, 255]))


def encode(
    connection: vtp.Connection, requests: Iterable[tuple[vtp.Command, vtp.Metadata]]
) -> bytes:
    return b"".join(
        connection.send_request(number.to_bytes(16, "big"), command, metadata)
        for number, (command, metadata) in enumerate(requests)
    )


def cut(data: bytes, size: int) -> list[bytes]:
    if size == ONE_BY_ONE:
        return [frame for frame in re.split(b"(?=VTP2)", data) if frame]
    return [data[start : start + size] for start in range(0, len(data), size)]


def requests_in(chunks: list[bytes], settings: vtp.ConnectionSettings) -> list[object]:
    """Return what a server receives, one request after the other."""
    server = ConnectedPair(server_settings=settings).server
    found: list[object] = []
    for chunk in chunks:
        events = server.receive_data(chunk)
        while server.has_more:
            events += server.receive_data(b"")
        for event in events:
            runs = event.runs() if isinstance(event, PlainRun) else [event]
            for run in runs:
                if isinstance(run, vtp.GetRun | vtp.SetRun):
                    found += run.requests()
                elif isinstance(run, vtp.ConnectionBroken):
                    found.append(run.error.described)
                else:
                    found.append(run)
    return found


@SLOWLY
@given(REQUESTS, DAMAGE, st.integers(1, 3_000))
def test_frames_are_decoded_alike(
    requests: list[tuple[vtp.Command, vtp.Metadata]], damage: Damage, size: int
) -> None:
    chunks = cut(damage.apply(encode(ConnectedPair().client, requests)), size)
    python = requests_in(chunks, vtp.ConnectionSettings(groups_runs=True))
    native = vtp.ConnectionSettings(groups_runs=True, take_plain=take_plain)
    assert requests_in(chunks, native) == python


class Recorder(WireClient):
    """Keeps the bytes that come after the hello."""

    def __init__(self, settings: vtp.ConnectionSettings) -> None:
        super().__init__(settings)
        self.received = b""

    def data_received(self, data: bytes) -> None:
        if self.hello is not None:
            self.received += data
        super().data_received(data)


class Traces(NamedTuple):
    """What a server leaves behind: replies, state and log."""

    replies: bytes
    entries: dict[bytes, object]
    totals: tuple[int, int]
    logged: list[object]


async def serve(
    requests: list[tuple[vtp.Command, vtp.Metadata]], damage: Damage, size: int, frame_bytes: int
) -> Traces:
    with tempfile.TemporaryDirectory() as directory:
        backend = FailingBackend()
        settings = replace(OF_TEST, disable_auth=True)
        async with serve_in_memory(Path(directory), settings, extra_plugins=[backend]) as server:
            client = Recorder(vtp.ConnectionSettings(max_frame_bytes=frame_bytes))
            server.server.listener.connect(lambda: client)
            await client.say_hello()
            # Requests of any size, whatever the client takes.
            for chunk in cut(damage.apply(encode(ConnectedPair().client, requests)), size):
                client.send_bytes(chunk)
                await asyncio.sleep(0)
                if size == ONE_BY_ONE:
                    await server.server.services.write_path.drain()
            assert client.transport is not None
            client.transport.write_eof()
            await client.closed.wait()
            await server.server.services.write_path.drain()
            table = server.server.services.keyspace.table
            totals = table.entry_count, table.content_bytes
            logged: list[object] = []
            assert backend.log is not None
            replayed = StateMachine(Keyspace())
            for batch in backend.log.read(1):
                replayed.replay(batch)
                if batch.kind == BatchKind.KEYSPACE:
                    payload = msgspec.msgpack.decode(batch.payload)
                    assert msgspec.msgpack.encode(payload) == batch.payload
                    assert len(payload[2]) == batch.count
                    logged += payload[2]
            assert replayed.keyspace.table.entries() == table.entries()
            assert replayed.keyspace.table.revision == table.revision
            # The times of a SET with an expiration are its own.
            entries = {
                key: (entry.value, entry.version, entry.expires_at_ms > 0)
                for key, entry in table.entries().items()
            }
            return Traces(client.received, entries, totals, logged)


@SLOWLY
@given(REQUESTS, DAMAGE, st.sampled_from([30, 500, 10_000]))
def test_replies_state_and_log_are_alike(
    requests: list[tuple[vtp.Command, vtp.Metadata]], damage: Damage, size: int
) -> None:
    compare(requests, damage, size, vtp.FRAME_BYTES_MAX)


def compare(
    requests: list[tuple[vtp.Command, vtp.Metadata]], damage: Damage, size: int, frame_bytes: int
) -> None:
    native = asyncio.run(serve(requests, damage, size, frame_bytes))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("vaylix_server.app.composition.take_plain", None)
        assert asyncio.run(serve(requests, damage, size, frame_bytes)) == native


@SLOWLY
@given(REQUESTS, st.sampled_from([1, 20, 60, 140, 300, 1_000]))
def test_replies_over_the_limit_are_alike(
    requests: list[tuple[vtp.Command, vtp.Metadata]], frame_bytes: int
) -> None:
    compare(requests, Damage(0, 0), 10_000_000, frame_bytes)


@SLOWLY
@given(REQUESTS, DAMAGE, st.sampled_from([140, 300, vtp.FRAME_BYTES_MAX]))
def test_requests_that_come_one_by_one_are_served_alike(requests, damage, frame_bytes):
    compare(requests, damage, ONE_BY_ONE, frame_bytes)


async def test_a_value_that_looks_like_a_request_and_arrives_separately_stays_a_value(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client, other = await server.login(), await server.login()
        value = encode(ConnectedPair().client, [(vtp.Set(b"inner", b"1"), vtp.NO_METADATA)])
        commands = vtp.Get(b"k"), vtp.Set(b"k", value)
        data = encode(client.connection, [(command, vtp.NO_METADATA) for command in commands])
        for chunk in data.partition(value):
            client.send_bytes(chunk)
            await other.ask(vtp.Ping())
        assert [await client.receive() for _ in commands] == [vtp.NotFound(), vtp.Ok()]
        assert await other.ask(vtp.Get(b"k")) == vtp.Value(value)
        assert await other.ask(vtp.Get(b"inner")) == vtp.NotFound()


@pytest.mark.parametrize(
    ("change", "command"),
    [
        ("revoke permission read on app:* from apps", vtp.Get(b"app:1")),
        ("revoke permission write on app:* from apps", vtp.Set(b"app:1", b"new")),
        ("drop user app", vtp.Get(b"app:1")),
        ("maintenance on", vtp.Set(b"app:1", b"new")),
        ("ping", vtp.Get(b"app")),
        ("ping", vtp.Set(b"other", b"new")),
        ("ping", vtp.Get(b"app:" + b"k" * 1021)),
        ("ping", vtp.Set(b"app:1", b"v" * 21)),
    ],
)
async def test_a_client_that_asks_one_by_one_meets_every_check(tmp_path, change, command):
    async with serve_in_memory(tmp_path, Settings(max_value_bytes=20)) as server:
        admin = await server.login()
        for line in (
            "create user app password long-secret-1",
            "create role apps",
            "grant permission read on app:* to apps",
            "grant permission write on app:* to apps",
            "grant role apps to app",
        ):
            assert await admin.ask(parse_command(line)) == vtp.Ok()
        client = await server.login("app", "long-secret-1")
        for _ in range(2):
            assert await client.ask(vtp.Set(b"app:1", b"v" * 20)) == vtp.Ok()
            assert await client.ask(vtp.Get(b"app:1")) == vtp.Value(b"v" * 20)
        await admin.ask(parse_command(change))
        assert isinstance(await client.ask(command), vtp.ErrorReply)
        assert await admin.ask(vtp.Get(b"app:1")) == vtp.Value(b"v" * 20)


def test_what_a_socket_takes_only_in_part_arrives_whole_and_in_order():
    async def send_and_receive(chunks):
        loop, received, held_bytes = asyncio.get_running_loop(), bytearray(), set()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            transport, _ = await loop.create_connection(asyncio.Protocol, *listener.getsockname())
            transport.get_extra_info("socket").setsockopt(
                socket.SOL_SOCKET, socket.SO_SNDBUF, 65536
            )
            sender = Sender(transport)
            with listener.accept()[0] as reader:
                reader.settimeout(0)
                for chunk in chunks:
                    sender.send(chunk)
                    held_bytes.add(transport.get_write_buffer_size())
                    # The socket is writable again while the transport still holds earlier bytes.
                    received += await loop.sock_recv(reader, 200_000)
                transport.close()
                while data := await loop.sock_recv(reader, 200_000):
                    received += data
        assert min(held_bytes) == 0 < max(held_bytes)
        return received

    chunks = [bytes([number]) * (10 if number % 50 else 2_000_000) for number in range(1, 200)]
    assert uvloop.run(send_and_receive(chunks)) == b"".join(chunks)
