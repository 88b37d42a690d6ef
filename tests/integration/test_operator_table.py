"""Every row of the table of flags and commands in docs/guide/running.md does what it says."""

from __future__ import annotations

import json
import os
import re
import shlex
import ssl
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import pytest
import trustme

import vaylix_protocol as vtp
from vaylix_server.testing import ServerProcess, SocketClient, free_ports

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/guide/running.md").read_text(encoding="utf-8")
SECTION = PAGE.partition("## The flags and commands of an operator\n")[2].partition("\n## ")[0]
ROWS = dict(re.findall(r"^\| (.*?) \| `(.*)` \|$", SECTION, re.MULTILINE))
# Times that a test can wait for, ports that are free, sizes that are soon reached.
SMALLER = {
    "3600": "1",
    "60": "1",
    "600": "1",
    "4194304": "4096",
    "8589934592": "1",
    "127.0.0.1:9180": "127.0.0.1:0",
    "9173": "0",
    "1000": "3",
}


class Machine:
    """The words of a row, with all paths below a directory of the test."""

    def __init__(self, row: str, root: Path) -> None:
        self.root = root
        words = (SMALLER.get(word, word) for word in shlex.split(ROWS[row]))
        self.words = [str(self.path(word)) if word.startswith("/") else word for word in words]
        self.data = self.path("/var/lib/vaylix")
        for name in ("/var/lib", "/var/backups", "/etc/vaylix", "/backup"):
            self.path(name).mkdir(parents=True)

    def path(self, text: str) -> Path:
        return self.root / text.removeprefix("/")

    def serve(self) -> ServerProcess:
        """Start a server with the flags of the row, or without any for a command."""
        flags = self.words if self.words[0].startswith("--") else []
        return ServerProcess(self.data, *flags)

    def write(self, data: Path) -> None:
        with ServerProcess(data) as server, server.admin() as client:
            assert client.ask_all([vtp.Set(b"k%d" % n, b"v") for n in range(5)]) == [vtp.Ok()] * 5

    def run(self) -> dict[str, str]:
        """Run the command of the row; return what it prints."""
        program = Path(sys.executable).with_name(self.words[0])
        done = subprocess.run(
            [program, *self.words[1:]], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done
        return dict(line.split("=", 1) for line in done.stdout.splitlines())

    def ask(self, server: ServerProcess) -> str:
        """Type the command of the row into the client; return the answer."""
        host, port = server.address
        program = Path(sys.executable).with_name("vaylix-client")
        done = subprocess.run(
            [program, f"--host={host}", f"--port={port}", "--fail", "--quiet"],
            input=" ".join(self.words),
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done
        return done.stdout


def pairs(client: SocketClient, command: vtp.Command) -> dict[str, str]:
    reply = client.ask(command)
    assert isinstance(reply, vtp.Entries), reply
    return {key.decode(): value.decode() for key, value in reply.pairs}


def wait_for(client: SocketClient, metric: str) -> None:
    end = time.monotonic() + 60
    while pairs(client, vtp.Metrics())[metric] == "0":
        assert time.monotonic() < end, metric
        time.sleep(0.05)


def address(machine):
    with machine.serve() as server:
        assert server.address[0] == "127.0.0.1"


def data_dir(machine):
    flag, data = machine.words
    # The process gets the flag from here.
    assert flag == "--data-dir"
    with ServerProcess(Path(data)):
        assert (Path(data) / "keyring.bin").exists()


def backup_dir(machine):
    with machine.serve() as server, server.admin() as client:
        assert client.ask(vtp.BackupTo("a.json")) == vtp.Ok()
    assert machine.path("/var/backups/vaylix/a.json").exists()


def show_backups(machine):
    with machine.serve() as server, server.admin() as client:
        assert client.ask(vtp.BackupTo("a.json")) == vtp.Ok()
        assert "a.json" in machine.ask(server)


def credentials(machine):
    machine.path("/etc/vaylix/password").write_text("a long secret 42")
    with machine.serve() as server, server.client() as client:
        client.login("ann", "a long secret 42")


def certificates(machine):
    directory, authority = machine.path("/etc/vaylix"), trustme.CA()
    issued = authority.issue_cert("127.0.0.1")
    authority.cert_pem.write_to_path(directory / "ca.pem")
    issued.cert_chain_pems[0].write_to_path(directory / "server.pem")
    issued.private_key_pem.write_to_path(directory / "server.key")
    context = ssl.create_default_context(cafile=str(directory / "ca.pem"))
    with machine.serve() as server:
        if "--tls-client-ca" in machine.words:
            with pytest.raises((ssl.SSLError, ConnectionError)):
                SocketClient(server.address, tls=context)
            context.load_cert_chain(directory / "server.pem", directory / "server.key")
        with SocketClient(server.address, tls=context) as client:
            client.login()


def wal_sync(machine):
    with machine.serve() as server, server.admin() as client:
        assert pairs(client, vtp.Info())["persistence.wal_sync_policy"] == "flush"


def retention(machine):
    with machine.serve() as server, server.admin() as client:
        for _ in range(12):
            assert client.ask(vtp.Set(b"k", os.urandom(4096))) == vtp.Ok()
        assert client.ask(vtp.Save()) == vtp.Ok()
        assert client.ask(vtp.Save()) == vtp.Ok()
        assert int(pairs(client, vtp.Info())["persistence.wal_segment_count"]) <= 6


def snapshots(machine):
    with machine.serve() as server, server.admin() as client:
        assert client.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        wait_for(client, "vaylix.persistence.snapshot.completed.count")


def sweeper(machine):
    with machine.serve() as server, server.admin() as client:
        assert (
            client.ask(vtp.Set(b"k", b"v", expiration=vtp.Expiration(vtp.TimeUnit.MILLISECONDS, 1)))
            == vtp.Ok()
        )
        wait_for(client, "vaylix.storage.expired.key.removed.count")


def idle_timeout(machine):
    with machine.serve() as server, server.admin() as client, pytest.raises(ConnectionError):
        client.receive()


def memory(machine):
    with machine.serve() as server, server.admin() as client:
        reply = client.ask(vtp.Set(b"k", b"v"))
        assert isinstance(reply, vtp.ErrorReply)
        assert reply.code == "SRV-013"
        assert client.ask(vtp.Get(b"k")) == vtp.NotFound()


def metrics(machine):
    with machine.serve() as server:
        (url,) = re.findall(r"http://127\S+", "\n".join(server.lines))
        with urllib.request.urlopen(url, timeout=30) as answer:
            assert b"vaylix_server_ready 1.0" in answer.read()


def audit_commands(machine):
    with machine.serve() as server, server.admin() as client:
        client.ask(vtp.Get(b"k"))
    log = machine.path("/var/log/vaylix/audit.log").read_text(encoding="utf-8")
    assert "GET" in {json.loads(line)["opcode"] for line in log.splitlines()}


def show_audit(machine):
    end = time.monotonic() + 60
    with machine.serve() as server:
        # Events are written a moment later.
        while '"event_type":"auth"' not in machine.ask(server):
            assert time.monotonic() < end


def audit_verify(machine):
    machine.write(machine.data)
    assert int(machine.run()["records"]) > 0


def cluster(machine):
    machine.path("/etc/vaylix/password").write_text("a long secret 42")
    flags, ports = " ".join(machine.words), free_ports(2)
    for number, port in enumerate(ports, 1):
        flags = flags.replace(f"10.0.0.{number}:9173", f"127.0.0.1:{port}")
    flags = flags.replace("--bind 10.0.0.1", "--bind 127.0.0.1")
    others = flags.replace("--node-id a", "--node-id b")
    first = ServerProcess(machine.data, f"--port={ports[0]}", *flags.split())
    second = ServerProcess(machine.path("/var/lib/b"), f"--port={ports[1]}", *others.split())
    with first, second, first.client() as one, second.client() as other:
        for client in (one, other):
            client.login("vaylix", "a long secret 42")
        end = time.monotonic() + 60
        while vtp.Ok() not in (one.ask(vtp.Set(b"k", b"v")), other.ask(vtp.Set(b"k", b"v"))):
            assert time.monotonic() < end
            time.sleep(0.05)


def replication(machine):
    with machine.serve() as server:
        assert "role=standalone" in machine.ask(server)


def maintenance(machine):
    with machine.serve() as server, server.admin() as client:
        if "OFF" in machine.words:
            begin = vtp.ClusterMaintenanceOn if "CLUSTER" in machine.words else vtp.MaintenanceOn
            assert client.ask(begin()) == vtp.Ok()
        machine.ask(server)
        is_refused = isinstance(client.ask(vtp.Set(b"k", b"v")), vtp.ErrorReply)
        assert is_refused == ("ON" in machine.words)


def verify(machine):
    machine.write(machine.data)
    assert machine.run()["state"] == "clean"


def inspect(machine):
    machine.write(machine.data)
    assert machine.run()["earliest_sequence"] == "0"


def restore(machine):
    machine.write(machine.path("/backup/vaylix"))
    machine.run()
    # Before the keys come the state machine version and the administrator.
    with ServerProcess(machine.path("/var/lib/restored")) as server, server.admin() as client:
        assert client.ask(vtp.DbSize()) == vtp.CountReply(1)


CHECKS = (
    *(address, data_dir, backup_dir, show_backups, credentials, certificates, certificates),
    *(wal_sync, retention, snapshots, sweeper, idle_timeout, memory, metrics),
    *(audit_commands, show_audit, audit_verify, cluster, replication, maintenance, maintenance),
    *(maintenance, maintenance, verify, inspect, restore),
)


@pytest.mark.parametrize(("row", "check"), list(zip(ROWS, CHECKS, strict=True)))
def test_a_row_does_what_it_says(row, check, tmp_path):
    check(Machine(row, tmp_path))
