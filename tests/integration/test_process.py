"""The `vaylix` process: the privacy of its files, and odd clients and installations."""

from __future__ import annotations

import os
import socket
import stat
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.processes import refusal, tree
from vaylix_protocol import Ok, Value
from vaylix_server.testing import ServerProcess, SocketClient

pytestmark = pytest.mark.long


def test_loose_file_permissions_are_tightened_at_startup_and_logged(tmp_path: Path) -> None:
    data, key = tmp_path / "data", tmp_path / "storage.key"
    with ServerProcess(data, f"--key-file={key}"):
        pass
    loose = [data, data / "wal", data / "keyring.bin", key]
    for path in loose:
        path.chmod(0o755 if path.is_dir() else 0o644)
    with ServerProcess(data, f"--key-file={key}") as server:
        for path in loose:
            assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600), path
            said = f"removed other users' access to {path}"
            assert any(line.endswith(said) for line in server.lines), path
    with ServerProcess(data, f"--key-file={key}") as server:
        assert not any("other users" in line for line in server.lines)


def test_values_are_not_readable_on_disk(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with ServerProcess(data) as server, server.admin() as client:
        assert client.ask(vtp.Set(b"secret-key", b"secret-value")) == Ok()
    for content in (content for _, content in tree(data).values()):
        assert b"secret" not in content


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write anywhere")
def test_an_unwritable_directory_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    try:
        errors = refusal(tmp_path / "data")
    finally:
        tmp_path.chmod(0o700)
    assert "[ENG-002]" in errors


def test_clients_that_hang_half_way_do_not_keep_it_from_stopping(tmp_path: Path) -> None:
    with ServerProcess(tmp_path / "data") as server:
        silent = socket.create_connection(server.address)
        connected = server.admin()
        assert connected.ask(vtp.Set(b"k", b"v")) == Ok()
        assert server.stop() == 0
        silent.close()
        connected.close()


def test_without_uvloop_it_serves_as_well(tmp_path: Path) -> None:
    # An empty module of that name stands for an installation without it.
    (tmp_path / "uvloop.py").write_text("raise ImportError\n", encoding="utf-8")
    environment = {"PYTHONPATH": str(tmp_path)}
    with ServerProcess(tmp_path / "data", environment=environment) as server:
        with server.admin() as client:
            commands: list[vtp.Command] = [vtp.Set(b"k", b"v"), vtp.Get(b"k")] * 500
            assert client.ask_all(commands) == [Ok(), Value(b"v")] * 500
        assert server.stop() == 0


def test_many_connections_at_once(tmp_path: Path) -> None:
    with ServerProcess(tmp_path / "data", "--disable-auth") as server:
        clients: list[SocketClient] = [server.client() for _ in range(100)]
        for client in clients:
            client.send([vtp.Incr(b"n")] * 10)
        values = [client.receive() for client in clients for _ in range(10)]
        assert sorted(v.value for v in values if isinstance(v, vtp.Integer)) == list(range(1, 1001))
        for client in clients:
            client.close()
