"""The native path does what the Python form of a server does: replies, state, log, counters."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import dataclass, field, replace
from random import Random
from typing import TYPE_CHECKING

import msgspec
import pytest

import vaylix_protocol as vtp
from support.backends import OF_TEST, FailingBackend
from support.vtp2_requests import random_frames
from vaylix_protocol.grammar import parse_command
from vaylix_server import vtp2
from vaylix_server.connections.data_path import DataPath
from vaylix_server.state.keyspace_payload import decode_payload
from vaylix_server.state.machine import StateMachine
from vaylix_server.testing import MemoryServer, WireClient, serve_in_memory
from vaylix_storage import IS_COMPILED, BatchKind, Keyspace

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from vaylix_server.settings import Settings

pytestmark = [
    pytest.mark.skipif(
        not vtp2.IS_NATIVE, reason="the native module is not built here, or VAYLIX_PURE is set"
    ),
    pytest.mark.skipif(IS_COMPILED, reason="methods of compiled classes cannot be replaced"),
]

CONNECTIONS = 30
PASSWORD = "long-secret-1"
# Prefixes, a pattern that is no prefix, and keys that can only be read or only be written.
GRANTS = ("read on a*", "write on a*", "read on *k", "write on *k", "read on n", "write on b")
COUNTERS = (
    "requests",
    "error_replies",
    "transactions_begun",
    "transactions_committed",
    "transactions_discarded",
    "atomic_conflicts",
    "writes_batched",
)
QUOTAS = replace(
    OF_TEST,
    max_key_bytes=64,
    max_value_bytes=1002,
    max_keys_per_batch=15,
    max_transaction_queue_len=16,
    max_request_payload_bytes=20_000,
)


@dataclass(frozen=True)
class Case:
    settings: Settings = OF_TEST
    # The chance of a fault in each request.
    damage: float = 0.0
    frame_limits: tuple[int, ...] = (vtp.FRAME_BYTES_MAX,)
    user: str | None = None
    # Whether each request is sent alone, once the writes before it are answered.
    one_by_one: bool = False


CASES = {
    "well-formed": Case(replace(OF_TEST, disable_auth=True)),
    "damaged": Case(damage=0.1),
    "small frames": Case(frame_limits=(300, 4112, 4113, 5000, 70_000)),
    "patterns": Case(user="app"),
    "quotas": Case(QUOTAS, damage=0.01),
    "audited": Case(replace(OF_TEST, audit_commands=True)),
    "one by one": Case(frame_limits=(4113, vtp.FRAME_BYTES_MAX), damage=0.01, one_by_one=True),
    "one by one, with patterns and quotas": Case(QUOTAS, user="app", one_by_one=True),
}


@dataclass
class Traces:
    """What a server leaves behind."""

    # For each connection.
    replies: list[list[object]] = field(default_factory=list)
    states: list[object] = field(default_factory=list)
    counters: list[dict[str, int]] = field(default_factory=list)
    logged: list[object] = field(default_factory=list)
    native_count: int = 0
    single_read_count: int = 0


class Recorder(WireClient):
    """Keeps the bytes that it receives, instead of decoding them, once `received` is set."""

    received: bytes | None = None

    def data_received(self, data: bytes) -> None:
        if self.received is None:
            super().data_received(data)
        else:
            self.received += data


def frames_in(data: bytes) -> Iterator[bytes]:
    while data:
        end = 14 + int.from_bytes(data[6:10])
        yield data[:end]
        data = data[end:]


def chunks_of(random: Random, frames: list[bytes]) -> list[bytes]:
    if random.random() < 0.15:
        return frames
    stream = b"".join(frames)[: random.choice([None, None, None, -1])]
    cuts = sorted(random.choices(range(len(stream)), k=random.choice([0, 0, 3, 40])))
    return [stream[start:end] for start, end in itertools.pairwise([0, *cuts, None])]


async def converse(server: MemoryServer, case: Case, random: Random) -> list[object]:
    """Send the random requests of one connection; return the frames of the replies."""
    client = Recorder(
        vtp.ConnectionSettings(
            max_frame_bytes=random.choice(case.frame_limits),
            compression=random.choice(list(vtp.Compression)),
        )
    )
    server.server.listener.connect(lambda: client)
    await client.say_hello()
    if not case.settings.disable_auth:
        credentials = (case.user, PASSWORD) if case.user else (OF_TEST.user, OF_TEST.password)
        assert await client.ask(vtp.Auth(*credentials)) == vtp.Ok()
    client.received = b""
    waits = random.random() < 0.3 or case.one_by_one
    frames = random_frames(random, 25, case.damage)
    for chunk in frames if case.one_by_one else chunks_of(random, frames):
        client.send_bytes(chunk)
        await asyncio.sleep(0)
        if waits:
            await server.server.services.write_path.drain()
    client.transport.write_eof()
    await client.closed.wait()
    await server.server.services.write_path.drain()
    return list(frames_in(client.received))


def state_of(keyspace: Keyspace, now_ms: int) -> object:
    """Leave out dead keys, whose memory each form frees when it likes."""
    entries = keyspace.table.entries().items()
    live = {key: each for key, each in entries if not 0 < each.expires_at_ms <= now_ms}
    return live, keyspace.table.revision


def replay(backend: FailingBackend, keyspace: Keyspace) -> list[object]:
    """Apply the log; return each of its commands with its time and its user."""
    machine, logged = StateMachine(keyspace), []
    for batch in backend.log.read(1):
        machine.replay(batch)
        if batch.kind == BatchKind.KEYSPACE:
            payload = decode_payload(batch.payload)
            assert msgspec.msgpack.encode(payload) == batch.payload
            users = [user for user, count in payload.principals for _ in range(count)]
            logged += zip([batch.timestamp_ms] * batch.count, users, payload.commands, strict=True)
    return logged


async def serve(directory: Path, name: str, *, native: bool) -> Traces:
    case, random, traces, backend = CASES[name], Random(name), Traces(), FailingBackend()
    now_ms, usual = 1_700_000_000_000, DataPath.serve
    usual_single = DataPath.answer_single_read

    def count_and_answer(path, *arguments):
        is_answered = usual_single(path, *arguments)
        traces.single_read_count += is_answered
        return is_answered

    def count_and_serve(path, requests, span, *times):
        rest = usual(path, requests, span, *times)
        traces.native_count += span.count
        return rest

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("vaylix_server.app.composition.wall_ms", lambda: now_ms)
        patch.setattr("vaylix_server.app.composition.boot_ms", lambda: now_ms)
        # Where slices end decides how many requests are counted before a connection is dropped.
        patch.setattr("vaylix_server.connections.session.SLICE_SECONDS", 3600)
        patch.setattr("vaylix_storage.keyspace._forms.IS_NATIVE", native)
        patch.setattr(vtp2, "IS_NATIVE", native)
        patch.setattr(DataPath, "serve", count_and_serve)
        patch.setattr(DataPath, "answer_single_read", count_and_answer)
        async with serve_in_memory(directory, case.settings, extra_plugins=[backend]) as server:
            services = server.server.services
            assert services.keyspace.table.is_native == native
            if case.user:
                await create_user(server, case.user)
            for _ in range(CONNECTIONS):
                now_ms += random.choice([0, 1, 127, 1000, 50_000])
                traces.replies.append(await converse(server, case, random))
                traces.states.append(state_of(services.keyspace, now_ms))
                traces.counters.append({each: getattr(services.metrics, each) for each in COUNTERS})
            other_form = Keyspace(native=not native)
            traces.logged = replay(backend, other_form)
            assert state_of(other_form, now_ms) == traces.states[-1]
            assert "a request failed" not in server.output.getvalue()
    return traces


async def create_user(server: MemoryServer, user: str) -> None:
    admin = await server.login()
    for line in (
        f"create user {user} password {PASSWORD}",
        "create role apps",
        *(f"grant permission {grant} to apps" for grant in GRANTS),
        f"grant role apps to {user}",
    ):
        assert await admin.ask(parse_command(line)) == vtp.Ok()


@pytest.mark.parametrize("name", CASES)
async def test_random_damaged_and_split_frames_leave_the_same_replies_state_and_log(tmp_path, name):
    native = await serve(tmp_path / "native", name, native=True)
    python = await serve(tmp_path / "python", name, native=False)
    for number in range(CONNECTIONS):
        assert native.replies[number] == python.replies[number], f"connection {number}"
        assert native.states[number] == python.states[number], f"connection {number}"
        assert native.counters[number] == python.counters[number], f"connection {number}"
    assert native.logged == python.logged
    assert python.native_count == python.single_read_count == 0
    assert native.single_read_count > 20 or not CASES[name].one_by_one
    assert native.native_count > len(native.logged) / 2 > 50
