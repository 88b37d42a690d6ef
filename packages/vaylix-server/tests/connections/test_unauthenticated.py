"""How long a client may stay without a login: the handshake timeout, monitors, and eviction."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import pytest

import vaylix_protocol as vtp
from vaylix_server.access.authenticator import Authenticator
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryServer, WireClient, serve_in_memory

BURST = 400
PONG = vtp.Value(b"PONG")
WRONG_LOGIN = vtp.Auth("vaylix", "wrong")
SHORT_HANDSHAKE = Settings(handshake_timeout_seconds=1)
ONE_SLOT = Settings(max_connections=1, handshake_timeout_seconds=3600)


class PendingLogins:
    """Replaces the password check: a login lasts until the test ends it."""

    def __init__(self) -> None:
        self.started: asyncio.Queue[Callable[[vtp.ErrorReply | None], None]] = asyncio.Queue()

    def authenticate(self, _user, _password, _caller, finish, **_options) -> None:
        self.started.put_nowait(finish)


@pytest.fixture
def logins(monkeypatch: pytest.MonkeyPatch) -> PendingLogins:
    pending = PendingLogins()
    monkeypatch.setattr(Authenticator, "authenticate", pending.authenticate)
    return pending


@pytest.fixture
def one_request_per_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that pipelines is never without work in progress."""
    monkeypatch.setattr("vaylix_server.connections.session.SLICE_SECONDS", 0.0)


async def monitor_of(server: MemoryServer) -> WireClient:
    client = await server.handshake()
    assert await client.ask(vtp.Ping()) == PONG
    return client


async def pass_handshake_timeout(server: MemoryServer) -> None:
    """Return once the deadline of every earlier connection has passed."""
    await server.connect().closed.wait()


def send_burst(client: WireClient, command: vtp.Command, metadata=vtp.NO_METADATA) -> None:
    """Send requests in one write, so that the server has a backlog."""
    ids = (uuid4().bytes for _ in range(BURST))
    client.send_bytes(b"".join(client.connection.send_request(i, command, metadata) for i in ids))


async def flood(client: WireClient, command: vtp.Command, metadata=vtp.NO_METADATA) -> None:
    """Keep a backlog of refused requests at the server until it closes the connection."""
    async with asyncio.timeout(10):
        with suppress(ConnectionError):
            send_burst(client, command, metadata)
            while not client.closed.is_set():
                send_burst(client, command, metadata)
                for _ in range(BURST):
                    assert isinstance(await client.receive(), vtp.ErrorReply)


async def test_a_monitor_stays_however_seldom_it_pings(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path, SHORT_HANDSHAKE) as server:
        frequent, seldom = await monitor_of(server), await monitor_of(server)
        for _ in range(2):
            await pass_handshake_timeout(server)
            assert await frequent.ask(vtp.Ping()) == PONG
        assert await seldom.ask(vtp.Ping()) == PONG
        assert (await seldom.ask(vtp.Get(b"k"))).code == "SRV-007"
        assert await seldom.ask(vtp.Auth("vaylix", "vaylix")) == vtp.Ok()


async def test_the_idle_timeout_closes_a_monitor_that_completes_no_request(tmp_path: Path) -> None:
    settings = Settings(handshake_timeout_seconds=3600, idle_timeout_seconds=1)
    async with serve_in_memory(tmp_path, settings) as server, asyncio.timeout(10):
        active, idle, dripping = [await monitor_of(server) for _ in range(3)]
        dripping.send_bytes(b"VTP2\x02\x00" + (4096).to_bytes(4, "big"))
        while not (idle.closed.is_set() and dripping.closed.is_set()):
            if not dripping.closed.is_set():
                dripping.send_bytes(b"\0")
            assert await active.ask(vtp.Ping()) == PONG
            await asyncio.sleep(0.05)


async def test_the_handshake_timeout_closes_a_client_without_a_ping(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path, SHORT_HANDSHAKE) as server, asyncio.timeout(10):
        half_hello = server.connect()
        half_hello.send_bytes(half_hello.connection.hello()[:20])
        idle, dripping = await server.handshake(), await server.handshake()
        dripping.send_bytes(b"VTP2\x02\x00" + (4096).to_bytes(4, "big"))
        while not dripping.closed.is_set():
            dripping.send_bytes(b"\0")
            await asyncio.sleep(0.05)
        await half_hello.closed.wait()
        await idle.closed.wait()


@pytest.mark.usefixtures("one_request_per_turn")
async def test_refused_commands_do_not_extend_the_deadline(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path, SHORT_HANDSHAKE) as server:
        reader, late = await server.handshake(), await server.handshake()
        await asyncio.gather(
            flood(reader, vtp.Get(b"k")), flood(late, vtp.Ping(), vtp.Metadata(deadline_ms=0))
        )


async def test_a_login_at_the_deadline_is_the_last_attempt(
    tmp_path: Path, logins: PendingLogins
) -> None:
    refusal = vtp.error_reply(vtp.ErrorCode.AUTH_REQUIRED)
    async with serve_in_memory(tmp_path, SHORT_HANDSHAKE) as server, asyncio.timeout(10):
        right, wrong = await server.handshake(), await server.handshake()
        right.send(vtp.Auth("vaylix", "vaylix"))
        finish_right = await logins.started.get()
        wrong.send(WRONG_LOGIN)
        wrong.send(WRONG_LOGIN)
        finish_wrong = await logins.started.get()
        await pass_handshake_timeout(server)
        finish_right(None)
        finish_wrong(refusal)
        assert await wrong.receive() == refusal
        assert logins.started.empty()
        await wrong.closed.wait()
        assert await right.receive() == vtp.Ok()
        assert await right.ask(vtp.Set(b"k", b"v")) == vtp.Ok()


async def test_a_monitor_is_evicted_when_slots_run_out(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path, Settings(max_connections=2)) as server:
        user, monitor = await server.login(), await monitor_of(server)
        newcomer = await server.login()
        await monitor.closed.wait()
        for client in (user, newcomer):
            assert await client.ask(vtp.Ping()) == PONG


@pytest.mark.usefixtures("one_request_per_turn")
async def test_a_flood_of_pings_does_not_prevent_eviction(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path, ONE_SLOT) as server:
        monitor = await monitor_of(server)
        send_burst(monitor, vtp.Ping())
        assert await monitor.receive() == PONG
        assert await (await server.login()).ask(vtp.Ping()) == PONG
        await monitor.closed.wait()


async def test_only_its_first_login_protects_a_client_from_eviction(
    tmp_path: Path, logins: PendingLogins
) -> None:
    async with serve_in_memory(tmp_path, ONE_SLOT) as server:
        monitor = await monitor_of(server)
        monitor.send(WRONG_LOGIN)
        monitor.send(WRONG_LOGIN)
        finish = await logins.started.get()
        assert (await server.connect().say_hello()).error_code == "SRV-003"
        finish(vtp.error_reply(vtp.ErrorCode.AUTH_REQUIRED))
        await logins.started.get()
        await monitor_of(server)
        await monitor.closed.wait()


async def test_a_monitor_keeps_the_frame_limit(tmp_path: Path) -> None:
    async with serve_in_memory(tmp_path, ONE_SLOT) as server, asyncio.timeout(10):
        monitor = await monitor_of(server)
        monitor.send_bytes(b"VTP2\x02\x00" + (1024 * 1024).to_bytes(4, "big") + bytes(4))
        await monitor.closed.wait()


async def test_monitors_share_the_memory_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("vaylix_server.limits.budget.UNAUTHENTICATED_BYTES_MAX", 3000)
    settings = Settings(handshake_timeout_seconds=3600)
    async with serve_in_memory(tmp_path, settings) as server, asyncio.timeout(10):
        large, small = await monitor_of(server), await monitor_of(server)
        header = b"VTP2\x02\x00" + (4096).to_bytes(4, "big")
        large.send_bytes(header + bytes(2000))
        small.send_bytes(header + bytes(1500))
        await large.closed.wait()
        assert not small.closed.is_set()
