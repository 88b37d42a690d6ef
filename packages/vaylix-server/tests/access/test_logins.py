"""Logins that wait in the queue, and how the server learns that a client has gone."""

from __future__ import annotations

import asyncio
import socket
import threading
from functools import partial
from pathlib import Path

import pytest
import uvloop

from vaylix_protocol import (
    AlterUserPassword,
    Auth,
    ConnectionSettings,
    CreateUser,
    ErrorReply,
    Ok,
)
from vaylix_server.access import AccessState
from vaylix_server.access.authenticator import CONCURRENT_VERIFICATIONS_MAX, Authenticator, Presence
from vaylix_server.access.lockout import LockoutPolicy, LockoutTable
from vaylix_server.access.passwords import verify_password
from vaylix_server.connections.flow_control import presence_of, tune
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.telemetry.metrics import Metrics
from vaylix_server.testing import serve_in_memory


class Client:
    address = "10.0.0.1"

    def __init__(self, presence: Presence) -> None:
        self._presence = presence

    def presence(self) -> Presence:
        return self._presence


async def test_clients_that_wait_come_first_and_those_that_have_gone_are_dropped() -> None:
    authenticator = Authenticator(
        loop=asyncio.get_running_loop(),
        access=AccessState(),
        lockouts=LockoutTable(LockoutPolicy()),
        metrics=(metrics := Metrics()),
        log=EventLog(),
        now_ms=lambda: 0,
    )
    answered: list[str] = []
    all_answered = asyncio.Event()

    def done(name: str, refusal: ErrorReply | None) -> None:
        assert refusal is not None
        answered.append(name)
        if len(answered) == CONCURRENT_VERIFICATIONS_MAX + 3:
            all_answered.set()

    def ask(name: str, presence: Presence) -> None:
        authenticator.authenticate(name, "wrong", Client(presence), partial(done, name))

    for number in range(CONCURRENT_VERIFICATIONS_MAX):
        ask(f"first {number}", Presence.CONNECTED)
    ask("finished sending", Presence.FINISHED_SENDING)
    for _ in range(100):
        ask("gone", Presence.GONE)
    ask("waits", Presence.CONNECTED)
    ask("waits, too", Presence.CONNECTED)
    await all_answered.wait()
    assert "gone" not in answered
    # Two are checked at once, so neighbours may change places.
    assert answered.index("finished sending") >= len(answered) - CONCURRENT_VERIFICATIONS_MAX
    assert metrics.auth_failures == len(answered)
    authenticator.close()


@pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
def test_the_kernel_tells_whether_a_client_waits_though_nothing_is_read(new_loop) -> None:
    async def watch() -> list[Presence]:
        loop = asyncio.get_running_loop()
        accepted: asyncio.Future[asyncio.Transport] = loop.create_future()

        class Silent(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                transport.pause_reading()
                accepted.set_result(transport)

        server = await loop.create_server(Silent, "127.0.0.1", 0)
        async with server:
            with socket.create_connection(server.sockets[0].getsockname()) as client:
                transport = await accepted
                tune(transport)
                option = partial(transport.get_extra_info("socket").getsockopt, socket.IPPROTO_TCP)
                assert option(socket.TCP_KEEPIDLE) == 60
                client.sendall(b"more")
                seen = [presence_of(transport)]
                client.shutdown(socket.SHUT_WR)
                seen.append(presence_of(transport))
            transport.abort()
            seen.append(presence_of(transport))
        return seen

    with asyncio.Runner(loop_factory=new_loop) as runner:
        seen = runner.run(watch())
    assert seen == [Presence.CONNECTED, Presence.FINISHED_SENDING, Presence.GONE]


async def test_a_client_that_calls_itself_a_health_check_leaves_a_trace_of_a_broken_frame(
    tmp_path: Path,
) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.handshake(ConnectionSettings(client_name="vaylix-healthcheck"))
        client.send_bytes(b"\0" * 64)
        await client.closed.wait()
        assert "connection_id=1 peer=memory:0 [TRN-001]" in server.output.getvalue()


@pytest.mark.medium
async def test_a_password_that_is_changed_during_its_check_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    proceed = threading.Event()

    def verify(password: str, phc: str) -> bool:
        proceed.wait()
        return verify_password(password, phc)

    async with serve_in_memory(tmp_path) as server:
        admin = await server.login()
        assert await admin.ask(CreateUser("ann", "correct horse 1")) == Ok()
        monkeypatch.setattr("vaylix_server.access.authenticator.verify_password", verify)
        try:
            client = await server.handshake()
            client.send(Auth("ann", "correct horse 1"))
            assert await admin.ask(AlterUserPassword("ann", "another horse 2")) == Ok()
        finally:
            proceed.set()
        reply = await client.receive()
        assert isinstance(reply, ErrorReply)
        assert reply.code == "SRV-008"
        assert await client.ask(Auth("ann", "another horse 2")) == Ok()
