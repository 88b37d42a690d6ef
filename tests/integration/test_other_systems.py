"""macOS and Windows, as far as Linux can imitate them: without the names that they lack."""

import errno
import fcntl
import json
import os
import select
import socket
import struct
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.processes import logged
from support.resp import serve_resp
from vaylix_audit import AuditLog, HmacSigner
from vaylix_audit.errors import AuditError
from vaylix_client import aio
from vaylix_client._aio.link import Link
from vaylix_client._base import platform as client_platform
from vaylix_client._base.named_files import replacing
from vaylix_client.blocking import connect
from vaylix_client.contexts import config_file
from vaylix_client.testing import ToyServer, toy_server_thread
from vaylix_server.system.platform import is_disconnected
from vaylix_server.testing import ServerProcess, free_ports
from vaylix_storage import Store
from vaylix_storage.errors import StorageError

SHELL = "from vaylix_client._entry import main; main()"


def imitating(system):
    return {
        "IMITATE": system,
        "PYTHONPATH": str(Path(__file__).parents[1] / "support/other_systems"),
    }


def python(system, code, *arguments):
    ended = subprocess.run(
        [sys.executable, "-c", code, *arguments],
        env=os.environ | imitating(system),
        input="",
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout + ended.stderr


@pytest.fixture
def full_syncs(monkeypatch):
    """The paths that F_FULLFSYNC has synced; there is no other sync."""
    paths = []

    def record(descriptor, command):
        assert command == 51
        paths.append(Path(f"/proc/self/fd/{descriptor}").readlink())

    monkeypatch.delattr(os, "fdatasync")
    monkeypatch.delattr(os, "fsync")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", record)
    return paths


def test_a_store_empties_the_cache_of_the_drive_for_each_write(tmp_path, full_syncs):
    with Store.open(tmp_path) as store:
        store.set(b"a", b"1")
        assert tmp_path in full_syncs
        full_syncs.clear()
        store.set(b"a", b"2")
        assert ".wal" in {path.suffix for path in full_syncs}


def test_an_audit_log_empties_the_cache_of_the_drive(tmp_path, full_syncs):
    AuditLog.open(tmp_path / "audit.log", signer=HmacSigner(bytes(32))).close()
    assert {tmp_path, tmp_path / "audit.log"} <= set(full_syncs)


def fail_full_syncs(monkeypatch, number):
    def refuse(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", refuse)


@pytest.mark.parametrize("number", [errno.ENOTSUP, errno.EINVAL])
def test_a_store_refuses_a_file_system_without_a_full_sync(tmp_path, monkeypatch, number):
    fail_full_syncs(monkeypatch, number)
    with pytest.raises(StorageError, match="lacks F_FULLFSYNC; use a local APFS volume"):
        Store.open(tmp_path)
    with pytest.raises(AuditError, match="lacks F_FULLFSYNC; use a local APFS volume"):
        AuditLog.open(tmp_path / "audit.log", signer=HmacSigner(bytes(32)))


@pytest.mark.parametrize("number", [errno.ENOTSUP, errno.ENOTTY, errno.EINVAL])
def test_an_export_needs_no_full_sync_but_fails_with_its_disk(tmp_path, monkeypatch, number):
    fail_full_syncs(monkeypatch, number)
    with replacing(tmp_path / "keys") as file:
        file.write(b"first")
    fail_full_syncs(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match="Input/output"), replacing(tmp_path / "keys") as file:
        file.write(b"second")
    assert (tmp_path / "keys").read_bytes() == b"first"


@pytest.mark.medium
def test_redirected_output_on_windows_takes_any_text_and_its_json_is_utf_8(monkeypatch):
    # As Python opens a redirected standard output there.
    monkeypatch.setenv("PYTHONIOENCODING", "cp1252:surrogateescape")
    with toy_server_thread() as server, connect(server.url) as client:
        client.set("k", "é日本😀")

        def output(*words):
            command = [sys.executable, "-c", SHELL, "--url", server.url, *words]
            return subprocess.check_output(command, env=os.environ | imitating("windows"))

        assert output("get", "k").decode("cp1252") == "é\\u65e5\\u672c\\U0001f600\n"
        assert json.loads(output("--output=json", "read", "k").decode())[0]["value"] == "é日本😀"


def test_without_pollrdhup_a_reset_differs_from_a_half_close(monkeypatch):
    monkeypatch.delattr(select, "POLLRDHUP")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        with client, listener.accept()[0] as accepted:
            client.shutdown(socket.SHUT_WR)
            assert accepted.recv(1) == b""
            assert not is_disconnected(accepted)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()
            poll = select.poll()
            poll.register(accepted, select.POLLHUP)
            poll.poll()
            assert is_disconnected(accepted)


async def test_scripts_are_refused_where_they_cannot_be_confined(tmp_path, monkeypatch):
    monkeypatch.setattr("vaylix_resp._scripts.requests.CAN_CONFINE", False)
    async with serve_resp(tmp_path) as server:
        client = await server.login()
        for command in (["EVAL", "return 1", "0"], ["SCRIPT", "LOAD", "return 1"]):
            assert "only Linux can confine them" in str(await client.ask(command))
        assert await client.ask("SET a 1") == "OK"


@pytest.mark.long
def test_a_cluster_on_macos_serves_a_shell_on_windows(tmp_path):
    ports = free_ports(2)
    peers = ",".join(f"n{port}@127.0.0.1:{port}" for port in ports)
    flags = (f"--cluster-peers={peers}", "--password=cluster", "--max-memory-bytes=64GiB")
    url = "vaylix://vaylix:cluster@" + ",".join(f"127.0.0.1:{port}" for port in ports)
    with ExitStack() as stack:
        for port in ports:
            own = (tmp_path / str(port), f"--port={port}", f"--node-id=n{port}")
            node = stack.enter_context(ServerProcess(*own, *flags, environment=imitating("macos")))
        # Linux has no `getpeereid` either.
        logged(node, "no local socket: this system cannot identify its users")
        assert not list(tmp_path.glob("*/server.sock"))

        client = stack.enter_context(connect(url, timeout=60))
        client.set("greeting", "hello")
        assert int(client.info()["usage.memory_bytes"]) > 10 << 20
        assert "greeting" in python("windows", SHELL, "--url", url, "backup")
        python("windows", SHELL, "--url", url, "export", tmp_path / "keys.jsonl")
        client.delete("greeting")
        python("windows", SHELL, "--url", url, "import", tmp_path / "keys.jsonl")
        assert client.get("greeting") == b"hello"


@pytest.mark.medium
def test_both_clients_say_that_windows_has_no_unix_sockets(tmp_path):
    code = """if True:
        import asyncio, sys
        from vaylix_client import aio, blocking, errors
        async def connect(url):
            await aio.connect(url)
        for each in (blocking.connect, lambda url: asyncio.run(connect(url))):
            try:
                each(sys.argv[1])
            except errors.ConnectError as error:
                print(error.__cause__)
    """
    said = python("windows", code, f"vaylix+unix://{tmp_path}/server.sock")
    assert said.count("no Unix sockets; use host and port") == 2


@pytest.mark.medium
def test_the_console_gets_signals_on_a_loop_without_signal_handlers():
    code = """if True:
        import asyncio, signal
        from vaylix_tui.platform import on_signal
        async def main():
            on_signal(signal.SIGTERM, (got := asyncio.Event()).set)
            signal.raise_signal(signal.SIGTERM)
            print(await got.wait())
        asyncio.run(main())
    """
    assert python("windows", code) == "True\n"


@pytest.mark.medium
def test_lock_finds_the_descendants_of_its_command_without_proc():
    code = """if True:
        import os, subprocess as s
        from vaylix_client.shell._supervisor import descendants
        with s.Popen("sh -c 'echo $$; read _'; :", shell=True, stdin=s.PIPE, stdout=s.PIPE) as job:
            print({job.pid, int(job.stdout.readline())} <= descendants(os.getpid()))
    """
    assert python("macos", code) == "True\n"


async def test_values_are_bytes_although_the_loop_of_windows_passes_bytearrays(monkeypatch):
    receive = Link.data_received
    monkeypatch.setattr(Link, "data_received", lambda link, data: receive(link, bytearray(data)))
    async with ToyServer() as server, await aio.connect(server.url) as client:
        await client.set("a", "1")
        assert type(await client.get("a")) is bytes


def test_a_wait_on_windows_is_split_so_that_ctrl_c_ends_it(monkeypatch):
    monkeypatch.setattr(client_platform, "_IS_WINDOWS", True)
    assert next(client_platform.wait_slices(None)) == next(client_platform.wait_slices(600)) < 1
    assert list(client_platform.wait_slices(0)) == [0]


def test_contexts_are_found_in_the_profile_of_a_windows_user():
    assert config_file({"USERPROFILE": "/ann"}) == Path("/ann/.config/vaylix/config.toml")
