"""A start takes its address before it touches a file; one that fails leaves nothing open."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import io
import os
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import uvloop

from support.backends import OF_TEST, Backend
from vaylix_protocol import Connection, ConnectionSettings, Role, ServerHello
from vaylix_server.app.server import Server, compose
from vaylix_server.builtin.transport_tcp import TcpListener, vaylix_transports
from vaylix_server.errors import StartupError
from vaylix_server.hookspecs import hookimpl
from vaylix_server.interfaces import (
    Listener,
    SessionFactory,
    StorageBackend,
    StorageRequest,
    Transport,
)
from vaylix_server.settings import Settings
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import free_ports
from vaylix_storage.backend import Storage, memory_storage

HOST = "127.0.0.1"
TIMEOUT_SECONDS = 30.0

NewLoop = Callable[[], asyncio.AbstractEventLoop]
LOOPS = pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)


@pytest.fixture(autouse=True)
def own_default_directory(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server with storage in memory still keeps its audit log in ./default.vaylix."""
    monkeypatch.chdir(tmp_path_factory.mktemp("cwd"))


@contextlib.contextmanager
def bound_socket(port: int = 0) -> Iterator[socket.socket]:
    """Bind without listening; a socket that asks for reuse, as servers do, can bind it, too."""
    with socket.socket() as bound:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind((HOST, port))
        yield bound


@pytest.fixture
def port() -> Iterator[int]:
    """Return a port that the kernel gives only to those who ask for this one."""
    with bound_socket() as holder:
        yield holder.getsockname()[1]


def quiet(settings: Settings, *plugins: object) -> Server:
    return compose(settings, extra_plugins=plugins, log=EventLog(io.StringIO()))


def recovering(call: Callable[[], None]) -> Backend:
    """Return a backend that calls in the middle of its recovery."""

    def open_storage(request: StorageRequest) -> Storage:
        del request
        call()
        return memory_storage()

    return Backend(open_storage)


@LOOPS
def test_a_second_server_is_refused_while_the_first_recovers(
    tmp_path: Path, port: int, new_loop: NewLoop
) -> None:
    second_dir = tmp_path / "second"
    refusals: list[StartupError] = []

    async def start_second() -> None:
        async with quiet(Settings(port=port, data_dir=second_dir)):
            raise AssertionError("it serves on a port that is taken")

    def recover() -> None:
        with pytest.raises(StartupError) as caught:
            pool.submit(asyncio.run, start_second()).result(TIMEOUT_SECONDS)
        refusals.append(caught.value)

    async def start_first() -> None:
        async with quiet(replace(OF_TEST, port=port), recovering(recover)):
            pass

    with ThreadPoolExecutor(1) as pool, asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(start_first())
    assert [error.code for error in refusals] == ["SRV-001"]
    assert f"free port {port}" in refusals[0].remedy
    assert not second_dir.exists()


@LOOPS
def test_a_client_that_comes_during_recovery_is_served_after_it(
    port: int, new_loop: NewLoop
) -> None:
    protocol = Connection(Role.CLIENT, ConnectionSettings())
    early: list[socket.socket] = []

    def recover() -> None:
        early.append(socket.create_connection((HOST, port), TIMEOUT_SECONDS))
        early[0].sendall(protocol.hello())

    async def serve() -> None:
        async with quiet(replace(OF_TEST, port=port), recovering(recover)):
            with early[0] as client:
                reply = await asyncio.to_thread(client.recv, 65_536)
        (hello,) = protocol.receive_data(reply)
        assert isinstance(hello, ServerHello)
        assert hello.error_code is None

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(serve())


class Stuck:
    """A plugin: a transport that cannot accept clients, and a storage that notes its end."""

    def __init__(self) -> None:
        self.closed: list[str] = []
        self.address = "nowhere"

    @hookimpl
    def vaylix_transports(self) -> list[Transport]:
        return [Transport(name="stuck", listen=self._listen)]

    @hookimpl
    def vaylix_storage_backends(self) -> list[StorageBackend]:
        return [StorageBackend(name="noting", open=self._open)]

    async def _listen(self, host: str, port: int, session_factory: SessionFactory) -> Listener:
        del host, port, session_factory
        return self

    def _open(self, request: StorageRequest) -> Storage:
        del request
        return replace(memory_storage(), abandon=lambda: self.closed.append("storage"))

    async def start_accepting(self) -> None:
        raise OSError(errno.EADDRINUSE, "taken after all")

    def stop_accepting(self) -> None:
        self.closed.append("listener")

    async def wait_closed(self) -> None:
        self.closed.append("waited")


async def test_a_start_that_cannot_accept_clients_is_refused_and_closes_everything() -> None:
    stuck = Stuck()
    server = quiet(Settings(transport="stuck", port=7, storage_backend="noting"), stuck)
    with pytest.raises(StartupError, match=r"^\[SRV-001\] .*taken after all; free port 7 or"):
        await server.start()
    assert stuck.closed == ["storage", "listener", "waited"]
    # It has not started, so there is nothing to stop.
    await server.stop()
    assert len(stuck.closed) == 3


async def test_the_directory_of_a_refused_start_can_be_used_at_once(
    tmp_path: Path,
) -> None:
    with pytest.raises(StartupError, match="SRV-001"):
        await quiet(Settings(transport="stuck", data_dir=tmp_path), Stuck()).start()
    async with quiet(Settings(transport="memory", data_dir=tmp_path)):
        pass


async def test_a_recovery_that_fails_closes_the_listener(port: int) -> None:
    def fail() -> None:
        raise StartupError("ENG-006", "WAL Corruption", "broken", "repair it")

    with pytest.raises(StartupError, match="ENG-006"):
        await quiet(replace(OF_TEST, port=port), recovering(fail)).start()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(HOST, port)


def tcp_transport() -> Transport:
    (transport,) = vaylix_transports()
    return transport


@LOOPS
def test_a_loop_that_does_not_listen_is_an_error(port: int, new_loop: NewLoop) -> None:
    async def listen() -> None:
        listener = await tcp_transport().listen(HOST, port, asyncio.Protocol)
        assert isinstance(listener, TcpListener)
        (bound,) = listener._server.sockets
        with socket.fromfd(bound.fileno(), bound.family, bound.type) as twin:
            twin.shutdown(socket.SHUT_RDWR)
        with bound_socket(port) as rival:
            rival.listen()
            with pytest.raises(OSError, match=r"does not listen|in use"):
                await listener.start_accepting()
        listener.stop_accepting()
        await listener.wait_closed()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(listen())


@LOOPS
def test_the_loser_of_a_bind_race_is_refused_and_releases_the_port(
    port: int, new_loop: NewLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def listen(rival: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        create_server, created = loop.create_server, list[asyncio.Server]()

        async def bind_and_lose(
            factory: SessionFactory, host: str, port: int, *, backlog: int, start_serving: bool
        ) -> asyncio.Server:
            server = await create_server(
                factory, host, port, backlog=backlog, start_serving=start_serving
            )
            created.append(server)
            rival.listen()
            return server

        monkeypatch.setattr(loop, "create_server", bind_and_lose)
        with pytest.raises(OSError, match="in use") as caught:
            await tcp_transport().listen(HOST, port, asyncio.Protocol)
        assert caught.value.errno == errno.EADDRINUSE
        assert not created[0].sockets

    with bound_socket(port) as rival, asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(listen(rival))


async def hints(settings: Settings) -> tuple[str, list[str]]:
    """Start a server; return its address, and the log lines that show how to connect."""
    output = io.StringIO()
    async with compose(settings, log=EventLog(output)) as server:
        address = server.address
    return address, [line for line in output.getvalue().splitlines() if "connect with" in line]


def has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")


@needs_ipv6
@LOOPS
@pytest.mark.parametrize("has_proxy", [False, True])
def test_the_metrics_port_includes_ipv4_if_that_is_free(has_proxy: bool, new_loop: NewLoop) -> None:
    async def probe(port: int) -> None:
        async with quiet(Settings(port=0, http_bind=f"[::]:{port}", storage_backend="memory")):
            for host in ["::1"] if has_proxy else ["::1", "127.0.0.1"]:
                reader, writer = await asyncio.open_connection(host, port)
                writer.write(b"GET /livez HTTP/1.1\r\n\r\n")
                assert (await reader.read()).startswith(b"HTTP/1.1 200")
                writer.close()

    (port,) = free_ports(1)
    with (
        socket.create_server(("127.0.0.1", port if has_proxy else 0)),
        asyncio.Runner(loop_factory=new_loop) as runner,
    ):
        runner.run(probe(port))


@needs_ipv6
@LOOPS
@pytest.mark.parametrize("bind", ["127.0.0.1, [::1]", "::"])
def test_clients_of_ipv4_and_ipv6_are_served(bind: str, new_loop: NewLoop) -> None:
    async def serve() -> None:
        output = io.StringIO()
        settings = Settings(bind=bind, port=0, storage_backend="memory", password="vaylix")
        async with compose(settings, log=EventLog(output)) as server:
            port = int(server.address.rpartition(":")[2])
            for host, peer in (("127.0.0.1", "127.0.0.1"), ("::1", "[::1]")):
                reader, writer = await asyncio.open_connection(host, port)
                writer.write(b"neither is this VTP2")
                assert await reader.read() == b""
                own_port = writer.get_extra_info("sockname")[1]
                assert f"peer={peer}:{own_port} " in output.getvalue()
                writer.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(serve())


async def test_when_one_of_several_addresses_is_taken_the_others_are_released(port: int) -> None:
    with socket.create_server(("127.0.0.2", port)):
        with pytest.raises(StartupError, match=f"free port {port}"):
            await quiet(Settings(bind=f"{HOST},127.0.0.2", port=port)).start()
        with socket.create_server((HOST, port)):
            pass


@pytest.mark.parametrize(
    ("bind", "host"), [(HOST, HOST), pytest.param("[::1]", "::1", marks=needs_ipv6)]
)
async def test_the_log_shows_how_to_connect(bind: str, host: str) -> None:
    address, lines = await hints(Settings(bind=bind, port=0, storage_backend="memory"))
    port = address.removeprefix(f"{bind}:")
    assert lines == [
        f"[INFO] [server.startup] connect with: vaylix-client --host {host} --port {port}"
    ]


async def test_the_backup_directory_is_made_at_the_start(tmp_path: Path) -> None:
    for backup_dir in (None, tmp_path / "new" / "backups"):
        settings = Settings(port=0, data_dir=tmp_path / "data", backup_dir=backup_dir)
        async with quiet(settings):
            assert settings.backup_directory.stat().st_mode & 0o777 == 0o700


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
async def test_what_a_start_by_root_makes_belongs_to_the_owner_of_the_directory(
    tmp_path: Path,
) -> None:
    home = tmp_path / "home"
    home.mkdir()
    os.chown(home, 4242, 4242)
    async with quiet(Settings(port=0, data_dir=home / "data", audit_log_path=home / "logs/audit")):
        pass
    assert {path.name for path in home.rglob("*") if path.stat().st_uid != 4242} == set()


@pytest.mark.parametrize(
    ("bind", "level"),
    [
        ("127.0.0.1", "WARN"),
        ("0.0.0.0", "ERROR"),
        pytest.param("127.0.0.1,::1", "WARN", marks=needs_ipv6),
        pytest.param("::", "ERROR", marks=needs_ipv6),
    ],
)
@pytest.mark.parametrize(
    ("changes", "risk"),
    [({}, "the default credentials"), ({"disable_auth": True}, "authentication is disabled")],
)
async def test_default_credentials_are_an_error_where_other_hosts_can_use_them(
    bind: str, level: str, changes: dict[str, bool], risk: str
) -> None:
    output = io.StringIO()
    settings = Settings(bind=bind, port=0, storage_backend="memory", password="vaylix", **changes)
    async with compose(settings, log=EventLog(output)):
        assert f"[{level}] [server.security] {risk}" in output.getvalue()


async def test_a_mistyped_name_in_disable_plugins_is_named() -> None:
    output = io.StringIO()
    settings = Settings(port=0, storage_backend="memory", disable_plugins="mistyped")
    async with compose(settings, log=EventLog(output)):
        assert "--disable-plugins mistyped has no effect" in output.getvalue()


async def test_the_log_suggests_no_client_for_another_transport() -> None:
    _, lines = await hints(Settings(transport="memory", storage_backend="memory"))
    assert lines == []
