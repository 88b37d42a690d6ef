"""A name with several addresses, of which some drop all packets or refuse."""

from __future__ import annotations

import asyncio
import itertools
import socket
import ssl
from contextlib import AsyncExitStack

import pytest
import trustme

from support.client_kinds import MAKERS, call, opened
from vaylix_client import ConnectError, connect
from vaylix_client._connection.wire import rotated
from vaylix_client.testing import ToyServer

NAME = "db.example"


def silent_port(stack):
    """Return a port whose queue of connections is full, so that the kernel drops each SYN."""
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
    stack.enter_context(socket.create_connection(listener.getsockname()))
    return listener.getsockname()[1]


def refusing_port(stack):
    unused = stack.enter_context(socket.socket())
    unused.bind(("127.0.0.1", 0))
    return unused.getsockname()[1]


def resolve_to(monkeypatch, *ports):
    """Let `NAME` have these ports of the loopback address, for both kinds of client."""
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port)) for port in ports]

    loop = asyncio.get_running_loop()

    # uvloop also looks up the IP address that it connects to.
    async def look_up(host, port, real=loop.getaddrinfo, **options):
        return found if host == NAME else await real(host, port, **options)

    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    monkeypatch.setattr(loop, "getaddrinfo", look_up)


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
@pytest.mark.parametrize("has_tls", [False, True])
async def test_a_silent_first_address_of_each_name_is_passed_over(kind, has_tls, monkeypatch):
    context, options = None, {}
    if has_tls:
        authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.issue_cert(NAME).configure_cert(context)
        options = {"ssl": ssl.create_default_context(cadata=authority.cert_pem.bytes().decode())}
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(ToyServer(tls=context))
        resolve_to(monkeypatch, silent_port(stack), refusing_port(stack), server.port)
        async with opened(kind, f"vaylix://{NAME}:1,{NAME}:2,{NAME}:3", **options) as client:
            assert await call(client.ping) == "PONG"


def add_unusable_address(position):
    """Give `NAME` an address for which the kernel makes no socket, as for IPv6 on some machines."""
    unusable = (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_UDP, "", ("127.0.0.1", 1))
    socket.getaddrinfo(NAME, 1).insert(position, unusable)


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
@pytest.mark.parametrize("position", [0, 1])
async def test_an_unusable_address_does_not_end_the_redials(kind, position, monkeypatch):
    dials = []

    def counted(addresses, attempts):
        dials.append(attempts)
        if attempts == 3:
            addresses[1 - position] = (*addresses[1 - position][:-1], ("127.0.0.1", server.port))
        return rotated(addresses, attempts)

    monkeypatch.setattr("vaylix_client.blocking._dial.rotated", counted)
    monkeypatch.setattr("vaylix_client._aio.transports.rotated", counted)
    # A busy machine must not end the redials either.
    monkeypatch.setattr("vaylix_client._connection.search._TURNED_AWAY_SECONDS", 60)
    async with AsyncExitStack() as stack:
        server = await stack.enter_async_context(ToyServer())
        resolve_to(monkeypatch, refusing_port(stack))
        add_unusable_address(position)
        async with opened(kind, f"vaylix://{NAME}") as client:
            assert await call(client.ping) == "PONG"
    assert dials == [0, 1, 2, 3]


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_an_unusable_address_does_not_hide_a_timeout(kind, monkeypatch):
    async with AsyncExitStack() as stack:
        resolve_to(monkeypatch, silent_port(stack))
        add_unusable_address(1)
        with pytest.raises(ConnectError, match="not connected within"):
            await call(MAKERS[kind], f"vaylix://{NAME}", connect_timeout_seconds=0.1)


async def test_if_all_addresses_refuse_the_error_says_so(monkeypatch):
    async with AsyncExitStack() as stack:
        resolve_to(monkeypatch, refusing_port(stack), refusing_port(stack))
        with pytest.raises(ConnectError, match=r"Connection refused \(os error"):
            await connect(f"vaylix://{NAME}")


async def test_if_all_addresses_are_silent_no_dial_outlasts_the_timeout(monkeypatch):
    async with AsyncExitStack() as stack:
        resolve_to(monkeypatch, silent_port(stack), silent_port(stack))
        earlier = asyncio.all_tasks()
        with pytest.raises(ConnectError, match=r"not connected within 0\.1 s"):
            await connect(f"vaylix://{NAME}", connect_timeout_seconds=0.1)
        await asyncio.sleep(0)
        assert asyncio.all_tasks() == earlier


@pytest.mark.medium
async def test_a_connect_that_is_cancelled_at_any_turn_of_the_loop_leaves_no_connection():
    async with ToyServer() as server:
        for turn_count in itertools.count():
            connecting = asyncio.create_task(connect(server.url))
            for _ in range(turn_count):
                await asyncio.sleep(0)
            if not connecting.cancel():
                await connecting.result().close()
                break
            with pytest.raises(asyncio.CancelledError):
                await connecting
        async with asyncio.timeout(20):
            while server.sessions:
                await asyncio.sleep(0.01)
