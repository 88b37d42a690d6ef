"""The local socket: rights without a password, and what becomes of its file."""

from __future__ import annotations

import asyncio
import errno
import io
import os
import socket
import stat
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import uvloop

from vaylix_protocol import (
    Auth,
    Backup,
    BackupTo,
    Command,
    CreateUser,
    Entries,
    ErrorReply,
    Get,
    Health,
    Info,
    Ok,
    Ping,
    ReadPrefix,
    Reply,
    Set,
    Value,
    WhoAmI,
)
from vaylix_server.app.server import compose
from vaylix_server.settings import Settings
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.testing import WireClient


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a data directory whose path is short enough for a socket."""
    monkeypatch.chdir(tmp_path)
    return Path("data")


@asynccontextmanager
async def serve(settings: Settings) -> AsyncIterator[io.StringIO]:
    output = io.StringIO()
    async with compose(replace(settings, port=0), log=EventLog(output)):
        yield output


async def connect(path: Path) -> WireClient:
    client = WireClient()
    await asyncio.get_running_loop().create_unix_connection(lambda: client, str(path))
    await client.say_hello()
    return client


async def ask(path: Path, *commands: Command) -> list[Reply]:
    client = await connect(path)
    replies = [await client.ask(command) for command in commands]
    client.close()
    return replies


def codes(replies: list[Reply]) -> list[str]:
    return [reply.code if isinstance(reply, ErrorReply) else "OK" for reply in replies]


@pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
def test_the_user_of_the_server_has_all_rights_without_a_password(
    data: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    async def talk() -> None:
        path = data / "server.sock"
        async with serve(Settings(data_dir=data, auth_failure_limit=1)):
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            # The administrator is locked out.
            anonymous = await connect(path)
            logins = [Auth("vaylix", "wrong"), Auth("vaylix", "vaylix")]
            assert codes([await anonymous.ask(login) for login in logins]) == ["SRV-008", "SRV-031"]
            *done, value, who = await ask(
                path,
                CreateUser("somebody", "a password of 2026"),
                Set(b"k", b"v"),
                Get(b"k"),
                WhoAmI(),
            )
            assert (done, value) == ([Ok()] * 2, Value(b"v"))
            assert isinstance(who, Entries)
            assert dict(who.pairs)[b"username"] == b"local:%d" % os.geteuid()
        assert not path.exists()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(talk())


async def test_it_works_while_all_connections_are_in_use(data: Path) -> None:
    async with serve(Settings(data_dir=data, max_connections=1)):
        clients = [await connect(data / "server.sock") for _ in range(3)]
        assert [await client.ask(Set(b"k", b"v")) for client in clients] == [Ok()] * 3


async def test_a_login_replaces_the_rights_of_the_machine(data: Path) -> None:
    async with serve(Settings(data_dir=data)):
        client = await connect(data / "server.sock")
        await client.ask(CreateUser("reader", "a password of 2026"))
        assert await client.ask(Auth("reader", "a password of 2026")) == Ok()
        assert codes([await client.ask(Get(b"k"))]) == ["SRV-017"]


@pytest.mark.parametrize("source", ["file", "env"])
async def test_with_a_key_elsewhere_it_reports_health_only_unless_it_was_asked_for(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    settings = Settings(data_dir=data, key_file=tmp_path / "storage.key")
    if source == "env":
        monkeypatch.setenv("VAYLIX_STORAGE_KEY", "ab" * 32)
        settings = Settings(data_dir=data, key_provider="env")
    commands = (Ping(), Health(), Info(), Auth("vaylix", "vaylix"), Get(b"k"), Set(b"k", b"v"))
    async with serve(settings) as output:
        replies = codes(await ask(data / "server.sock", *commands))
        assert replies == ["OK", "OK", *["SRV-017"] * 4]
        backups = (Backup(), BackupTo("a.json"), ReadPrefix(b""))
        for refusal in await ask(data / "server.sock", *commands[2:], *backups):
            assert "start the server with --local-socket" in refusal.message
    assert "with --local-socket data/server.sock it gives all rights" in output.getvalue()
    async with serve(replace(settings, local_socket="mine.sock")):
        assert codes(await ask(Path("mine.sock"), *commands)) == ["OK"] * 6
        assert not (data / "server.sock").exists()
    async with serve(replace(settings, local_socket="off")):
        assert not (data / "server.sock").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
async def test_another_user_who_is_let_in_needs_a_password(data: Path) -> None:
    client, path = WireClient(), Path("open.sock")
    async with serve(Settings(data_dir=data, local_socket=str(path))):
        os.chmod(".", 0o711)  # noqa: PTH101
        os.chmod(path, 0o666)  # noqa: PTH101
        connected = socket.socket(socket.AF_UNIX)
        os.seteuid(65_534)
        try:
            connected.connect(str(path))
        finally:
            os.seteuid(0)
        await asyncio.get_running_loop().create_unix_connection(lambda: client, sock=connected)
        await client.say_hello()
        commands = [Get(b"k"), Auth("vaylix", "vaylix"), Get(b"k")]
        assert codes(await client.ask_all(commands)) == ["SRV-007", "OK", "OK"]


async def test_a_socket_that_a_killed_server_has_left_is_replaced(data: Path) -> None:
    with socket.socket(socket.AF_UNIX) as abandoned:
        abandoned.bind("left.sock")
    async with serve(Settings(data_dir=data, local_socket="left.sock")):
        assert codes(await ask(Path("left.sock"), Ping())) == ["OK"]


async def test_a_socket_that_root_has_left_in_the_data_directory_is_replaced(
    data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serve(Settings(data_dir=data)):
        pass
    with socket.socket(socket.AF_UNIX) as abandoned:
        abandoned.bind(str(data / "server.sock"))
    monkeypatch.setattr(socket.socket, "connect_ex", lambda *_: errno.EACCES)
    async with serve(Settings(data_dir=data)):
        assert codes(await ask(data / "server.sock", Ping())) == ["OK"]


@pytest.fixture
def precious(data: Path) -> Iterator[str]:
    """Return the name of a file that must stay as it is."""
    path = data.with_name("precious")
    path.write_text("text", encoding="utf-8")
    yield path.name
    assert path.read_text(encoding="utf-8") == "text"


async def test_what_belongs_to_others_is_left_alone(data: Path, precious: str) -> None:
    async with serve(Settings(data_dir=data, local_socket="a.sock")):
        for taken in ("a.sock", precious):
            async with serve(Settings(data_dir=Path("other"), local_socket=taken)) as output:
                assert f"no local socket at {taken}: " in output.getvalue()
        assert codes(await ask(Path("a.sock"), Ping())) == ["OK"]


async def test_a_server_runs_without_a_socket_where_none_can_be(data: Path) -> None:
    long = Path(*["d" * 60] * 2)
    async with serve(Settings(data_dir=data / long)) as output:
        assert "path too long; choose another path with --local-socket" in output.getvalue()
