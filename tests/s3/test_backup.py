"""A server backs up to a bucket, and is restored from it."""

import random
import socket
import subprocess
import sys

import vaylix_protocol as vtp
from support.processes import eventually
from vaylix_server.testing import ServerProcess, free_ports


def backup(*arguments):
    command = [sys.executable, "-m", "vaylix_server", "backup", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)


def flags_for(url, directory):
    (directory / "key").write_text("5a" * 32)
    return f"--backup-url={url}", f"--backup-key-file={directory}/key"


def test_a_killed_server_is_restored_from_the_bucket(url, open_store, tmp_path):
    def pieces():
        return {file.name for file in store.list("") if file.name.endswith(".log")}

    store, flags = open_store(url), flags_for(url, tmp_path)
    values = {b"k%d" % number: random.Random(number).randbytes(2**15) for number in range(384)}
    with ServerProcess(tmp_path / "data") as server, server.admin() as client:
        for key, value in values.items():
            assert client.ask(vtp.Set(key, value)) == vtp.Ok()
    with (
        ServerProcess(tmp_path / "data", *flags, "--backup-interval-seconds=1") as server,
        server.admin() as client,
    ):
        eventually(pieces)
        assert client.ask(vtp.Set(b"later", b"1")) == vtp.Ok()
        # The first may have been under way.
        for _ in range(2):
            before = pieces()
            eventually(lambda before=before: pieces() - before)
        server.kill()
    assert max(file.size_bytes for file in store.list("")) > 10 * 2**20, "no multipart upload"
    for command in (["list"], ["verify"], ["restore", f"--target-dir={tmp_path}/restored"]):
        finished = backup(*command, *flags)
        assert finished.returncode == 0, finished.stderr
    with ServerProcess(tmp_path / "restored") as server, server.admin() as client:
        for key, value in (values | {b"later": b"1"}).items():
            assert client.ask(vtp.Get(key)) == vtp.Value(value)


def test_a_server_serves_and_stops_while_its_store_is_gone(url, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_ports(1)[0]}")
    flags = flags_for(url, tmp_path)
    with ServerProcess(tmp_path / "data", *flags) as server, server.admin() as client:
        eventually(lambda: b"backup_failed" in dict(client.ask(vtp.Health()).pairs)[b"reason"])
        assert client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        assert server.stop() == 0
    failed = backup("verify", *flags)
    assert failed.returncode != 0
    assert "Connection refused" in failed.stderr
    assert "Traceback" not in failed.stderr


def test_a_server_stops_while_a_request_to_its_store_hangs(url, tmp_path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(60)
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        monkeypatch.setenv("AWS_TIMEOUT", "1h")
        flags = (*flags_for(url, tmp_path), "--stop-timeout-seconds=20")
        with (
            ServerProcess(tmp_path / "data", *flags) as server,
            silent.accept()[0],
            server.admin() as client,
        ):
            assert client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
            assert server.stop() == 0
