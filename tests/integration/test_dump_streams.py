"""Shell and library move dumps that no frame could hold."""

from __future__ import annotations

import asyncio
import gzip
import io
import json
import os
import pty
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import vaylix_protocol as vtp
from support.client_kinds import call, kinds, opened
from vaylix_client.blocking import connect
from vaylix_client.errors import BackupError, ClientError, ConfigurationError, NotLeaderError
from vaylix_client.testing import toy_server_thread
from vaylix_protocol.reach import describe_reach
from vaylix_server.testing import ClusterProcesses, ServerProcess
from vaylix_storage.logical_backup import BackupHeader, DocumentWriter

SHELL = Path(sys.executable).with_name("vaylix-client")
KEYS = 36


def url_of(*servers, password="vaylix"):
    return f"vaylix://vaylix:{password}@" + ",".join(f"127.0.0.1:{s.address[1]}" for s in servers)


def fill(client, count=KEYS):
    for number in range(count):
        client.set(f"schlüssel {number}", bytes([number]) * 200_000)


def fetched(client):
    file = io.BytesIO()
    client.backup_download(file)
    return file.getvalue()


def entries(dump):
    return json.loads(dump)["entries"]


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ServerProcess(tmp_path_factory.mktemp("data")) as server:
        yield url_of(server)


@pytest.fixture
def client(url):
    with connect(url) as connected:
        fill(connected)
        yield connected


def shell(url, *words, wrapper=(), **streams):
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **streams}
    return subprocess.run([*wrapper, SHELL, "--url", url, *words], check=False, **streams)


@pytest.mark.long
def test_the_shell_moves_a_large_dump_with_a_bar_only_on_a_terminal(url, client, tmp_path):
    path, (screen, terminal) = tmp_path / "dump", pty.openpty()
    with os.fdopen(screen, "rb", buffering=0) as shown, os.fdopen(terminal, "wb") as errors:
        with path.open("wb") as file:
            assert shell(url, "backup", stdout=file, stderr=errors).returncode == 0
        assert any(b"36/36" in line for line in shown)
    dump = path.read_bytes()
    assert len(dump) > vtp.FRAME_BYTES_MAX
    assert dump.endswith(b'"}\n')
    client.clear()
    assert shell(url, "restore", "check", input=dump.decode().encode("utf-16")).stdout == b"36\n"
    assert b"status=ok" in shell(url, "backup", "verify", input=dump).stdout
    cut = shell(url, "restore", input=dump[:-100])
    assert (cut.returncode, b"no proper end" in cut.stderr, client.dbsize()) == (1, True, 0)
    done = shell(url, "restore", input=dump)
    assert (done.returncode, done.stdout) == (0, b"36\n")
    assert done.stderr.decode() == describe_reach(json.loads(dump)["created_at_ms"]) + "\n"
    assert entries(fetched(client)) == entries(dump)


@pytest.mark.medium
@pytest.mark.usefixtures("client")
def test_a_file_that_cannot_take_the_dump_is_left_empty(url, tmp_path):
    limited = ("sh", "-c", 'ulimit -f 5000; exec "$@"', "sh")
    with (tmp_path / "dump").open("wb") as file:
        ended = shell(url, "backup", wrapper=limited, stdout=file)
    assert (ended.returncode, (tmp_path / "dump").stat().st_size) == (1, 0)
    assert b"standard output cannot be written" in ended.stderr


@pytest.mark.medium
def test_a_broken_download_does_not_spoil_the_dump_that_is_appended_next(url, client, tmp_path):
    command = [SHELL, "--url", url, "backup"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        broken = process.stdout.read(1)
        client.close_client(max(map(int, client.show_clients())))
        broken += process.stdout.read()
    assert process.returncode != 0
    (path := tmp_path / "dumps").write_bytes(broken)
    with path.open("ab") as file:
        assert shell(url, "backup", stdout=file).returncode == 0
    assert len(entries(path.read_bytes().splitlines()[-1])) == KEYS


@pytest.mark.medium
def test_the_shell_sends_the_plain_commands_to_a_server_without_the_extensions():
    with toy_server_thread() as toy:
        toy.replies |= {vtp.Backup: vtp.Value(b"[1]"), vtp.Restore: vtp.CountReply(3)}
        url = f"vaylix://127.0.0.1:{toy.port}"
        assert shell(url, "restore", input=shell(url, "backup").stdout).stdout == b"3\n"
        assert toy.received[-1] == vtp.Restore("[1]")


@pytest.mark.medium
def test_the_shell_shows_the_warning_of_a_dump():
    writer = DocumentWriter(BackupHeader(created_at_ms=1, source_sequence=2, warning="may be old"))
    dump = writer.begin() + writer.end()
    with toy_server_thread() as toy:
        toy.replies[vtp.Backup] = vtp.Value(dump)
        done = shell(f"vaylix://127.0.0.1:{toy.port}", "backup")
    assert (done.returncode, done.stdout) == (0, dump + b"\n")
    assert b"warning: may be old" in done.stderr


@pytest.mark.medium
def test_a_client_that_ends_during_an_upload_restores_nothing(url, client):
    dump = fetched(client)
    client.clear()
    with subprocess.Popen([SHELL, "--url", url, "restore"], stdin=subprocess.PIPE) as process:
        process.stdin.write(dump)
        process.stdin.flush()
        process.terminate()
        assert process.wait() == -signal.SIGTERM
    client.save()
    assert client.dbsize() == 0


@pytest.mark.medium
@kinds
async def test_the_library_moves_a_large_dump(url, client, tmp_path, kind):
    path = tmp_path / "dump"
    async with opened(kind, url) as own:
        await call(own.backup_download, path)
        assert path.stat().st_mode & 0o777 == 0o600
        client.clear()
        assert (await call(own.restore_upload, path, check=True), client.dbsize()) == (KEYS, 0)
        assert await call(own.restore_upload, str(path)) == KEYS
    assert entries(fetched(client)) == entries(path.read_bytes())


@pytest.mark.usefixtures("client")
async def test_a_cancelled_download_leaves_no_file(url, tmp_path):
    async with opened("asyncio", url) as own:
        task = asyncio.create_task(own.backup_download(tmp_path / "dump"))
        while not (os.listdir(tmp_path) or task.done()):  # noqa: PTH208
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
    assert task.cancelled()
    assert not list(tmp_path.iterdir())


def test_a_dump_with_a_wrong_digest_replaces_no_file(tmp_path):
    (path := tmp_path / "dump").write_text("of yesterday")
    with toy_server_thread() as toy, connect(f"vaylix://127.0.0.1:{toy.port}") as client:
        toy.replies[vtp.Health] = vtp.Entries(((b"extensions", b"dump_download"),))
        toy.replies[vtp.DumpDownload] = vtp.Entries(((b"data", b"{}"), (b"sha256", b"0")))
        with pytest.raises(BackupError, match="changed on its way"):
            client.backup_download(path)
    assert [each.read_text() for each in tmp_path.iterdir()] == ["of yesterday"]


def test_a_server_without_the_extensions_gets_the_plain_commands():
    with toy_server_thread() as toy, connect(f"vaylix://127.0.0.1:{toy.port}") as client:
        toy.replies |= {vtp.Backup: vtp.Value(b"{}"), vtp.Restore: vtp.CountReply(3)}
        assert client.restore_upload(io.BytesIO(fetched(client))) == 3
        assert toy.received[-1] == vtp.Restore("{}")


@pytest.mark.medium
def test_low_limits_of_size_and_rate_only_slow_a_transfer_down(client, tmp_path):
    flags = ("--max-request-payload-bytes=400000", "--requests-per-second=20", "--request-burst=4")
    dump = fetched(client)
    with ServerProcess(tmp_path, *flags) as server, connect(url_of(server)) as limited:
        assert limited.restore_upload(io.BytesIO(dump)) == KEYS
        assert entries(fetched(limited)) == entries(dump)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["redirect", "serve"])
@pytest.mark.usefixtures("compared_nodes")
def test_a_failover_ends_an_upload_and_the_next_one_restores_all_nodes(tmp_path, mode):
    with ClusterProcesses(tmp_path, f"--follower-mode={mode}") as cluster:
        cluster.wait_for_leader()
        everyone = url_of(*cluster.nodes.values(), password="secret")
        with connect(everyone, connect_timeout_seconds=40) as client:
            fill(client, 10)
            dump = fetched(client)
            client.clear()

            class Failing(io.BytesIO):
                def read(self, size):
                    if self.tell() > len(dump) // 2 and len(cluster.nodes) == 3:
                        cluster.nodes.pop(cluster.wait_for_leader()).kill()
                    return super().read(size)

            with pytest.raises(ClientError):
                client.restore_upload(Failing(dump))
            assert client.dbsize() == 0
            assert client.restore_upload(io.BytesIO(dump)) == 10
        (name,) = cluster.nodes.keys() - {cluster.wait_for_leader()}
        cluster.wait_until_current(name)
        with connect(url_of(cluster.nodes[name], password="secret")) as follower:
            assert entries(fetched(follower)) == entries(dump)
            with pytest.raises(NotLeaderError):
                follower.restore_upload(unread := io.BytesIO(dump))
            assert unread.tell() == 0


@pytest.mark.medium
def test_a_dump_whose_name_ends_in_gz_is_packed_and_unpacked(client, tmp_path):
    client.backup_download(path := tmp_path / "dump.json.gz")
    dump = gzip.decompress(path.read_bytes())
    assert client.restore_upload(path) == len(entries(dump)) == KEYS
    path.write_bytes(gzip.compress(dump.decode().encode("utf-16"), 1))
    assert client.restore_upload(path) == KEYS
    with gzip.open(path) as file:
        assert (client.restore_upload(file), file.closed) == (KEYS, False)


@pytest.mark.medium
def test_a_dump_comes_from_any_object_that_can_read(client):
    source = SimpleNamespace(read=io.BytesIO(fetched(client)).read)
    assert client.restore_upload(source) == KEYS


@pytest.mark.medium
def test_a_dump_that_is_not_packed_as_its_name_says_gets_the_cause(url, tmp_path):
    with connect(url) as client:
        client.clear()
        dump = fetched(client)
        client.set("kept", "1")
        packed = gzip.compress(dump)
        for name, data, cause in (
            ("a.gz", packed[:-1], "damaged or incomplete"),
            ("a.gz", dump, "rename a plain one"),
            ("a.json", packed, "is compressed.*unpack it"),
        ):
            (tmp_path / name).write_bytes(data)
            with pytest.raises(ConfigurationError, match=cause):
                client.restore_upload(tmp_path / name)
        ended = shell(url, "restore", input=packed)
        assert (ended.returncode != 0, b"gunzip -c FILE" in ended.stderr) == (True, True)
        assert client.dbsize() == 1
