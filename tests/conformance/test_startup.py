"""A start: what refuses it, its files, its log, and the periodic tasks that it begins."""

import json
import re
import shutil
import socket
import stat
from uuid import UUID

import pytest

import vaylix_protocol as vtp
from support.processes import FORMAT_3, eventually, logged, tree
from vaylix_protocol import Ok, Value
from vaylix_server.testing import ServerProcess, SocketClient

pytestmark = pytest.mark.long

SNAPSHOTS = "vaylix.persistence.snapshot.completed.count"
SWEEPS = "vaylix.storage.expiration.sweep.count"


def test_a_port_in_use_is_one_line_and_nothing_is_created(refused, tmp_path):
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        port = holder.getsockname()[1]
        errors = refused(tmp_path / "data", f"--port={port}")
    assert errors.startswith("[SRV-001] Listener Bind Failure: 127.0.0.1, port ")
    assert "--port" in errors
    assert not (tmp_path / "data").exists()


def test_a_directory_that_cannot_be_made_is_refused(refused, tmp_path):
    (tmp_path / "file").write_bytes(b"in the way")
    errors = refused(tmp_path / "file" / "data")
    assert errors.startswith("[ENG-002]"), errors
    assert (tmp_path / "file").read_bytes() == b"in the way"


def test_a_second_server_on_one_directory_is_refused_and_changes_nothing(start, refused):
    node = start()
    before = tree(node.data)
    errors = refused(node.data)
    assert "[ENG-011]" in errors
    assert str(node.data) in errors
    assert tree(node.data) == before
    with node.login() as client:
        assert client.ask(vtp.Set(b"k", b"v")) == Ok()


def written(node, count):
    """Set keys, stop the server, and return its directory."""
    with node.login() as client:
        for number in range(count):
            assert client.ask(vtp.Set(b"k%d" % number, b"v" * 100)) == Ok()
    assert node.process.stop() == 0
    return node.data


def test_a_lost_or_wrong_key_is_refused_and_changes_nothing(start, refused):
    data = written(start(), 1)
    key_file = next(path for path in data.iterdir() if path.name.endswith(".key"))
    kept = key_file.read_bytes()
    for damaged in (None, bytes(len(kept))):
        key_file.unlink(missing_ok=True)
        if damaged is not None:
            key_file.write_bytes(damaged)
            key_file.chmod(0o600)
        before = tree(data)
        errors = refused(data)
        assert errors.startswith("[ENG-"), errors
        assert "key" in errors
        assert tree(data) == before
    key_file.write_bytes(kept)
    with start(data=data).login() as client:
        assert client.ask(vtp.Get(b"k0")) == Value(b"v" * 100)


def test_a_corrupt_log_is_refused_with_file_and_offset(start, refused):
    data = written(start(), 50)
    segment = max((data / "wal").iterdir(), key=lambda path: path.stat().st_size)
    content = bytearray(segment.read_bytes())
    content[2000] ^= 1
    segment.write_bytes(content)
    # Without its snapshot, a start needs this segment.
    (data / "manifest.bin").unlink()
    before = tree(data)
    errors = refused(data)
    assert segment.name in errors
    assert "at byte" in errors
    assert tree(data) == before


@pytest.mark.parametrize("name", ["a_segments_no_snapshot", "k2_legacy_wal_log"])
def test_a_directory_of_0_9_is_refused_with_the_command_that_migrates_it(refused, tmp_path, name):
    said = refused(shutil.copytree(FORMAT_3 / name, tmp_path / "data"))
    assert said.startswith("[ENG-010] Storage Migration Required: ")
    assert "`vaylix storage migrate --data-dir" in said


@pytest.fixture(scope="module")
def stopped(wire, tmp_path_factory):
    """The directory of a server that was stopped in maintenance mode."""
    flags, tls = wire
    data = tmp_path_factory.mktemp("stopped") / "new" / "data"
    with ServerProcess(data, *flags) as server, SocketClient(server.address, tls=tls) as client:
        client.login()
        assert client.ask(vtp.MaintenanceOn()) == Ok()
    return data


def test_the_files_have_their_names_and_are_private(stopped):
    files = tree(stopped)
    assert {name for name in files if "/" not in name} == {
        *("keyring.bin", "manifest.bin", "wal", "maintenance.mode", "audit.log", "backups"),
        "snapshot.bin",
        # Those that 0.9 did not have.
        *("LOCK", "node.json", "storage.key", "snapshots", "wal.begun", "interim.json"),
        *("audit.key", "audit.checkpoints", "audit.log.run"),
    }
    assert "wal/1-2.wal" in files
    assert stat.S_IMODE(stopped.stat().st_mode) == 0o700
    for name, (mode, _) in files.items():
        assert mode == (0o700 if (stopped / name).is_dir() else 0o600), name


@pytest.mark.parametrize(
    ("spoiled", "flag", "code"),
    [
        ("keyring.bin", None, "ENG-007"),
        ("audit.log", None, "SRV-028"),
        ("cluster-state.json", None, "SRV-030"),
        ("../file", "--audit-log-path", "SRV-004"),
        ("../file", "--backup-dir", "SRV-004"),
    ],
)
def test_a_file_that_cannot_be_used_is_refused(refused, stopped, tmp_path, spoiled, flag, code):
    data = shutil.copytree(stopped, tmp_path / "data")
    (data / spoiled).write_bytes(b"nonsense\n")
    said = refused(data, *([f"{flag}={tmp_path}/file/below"] if flag else []))
    assert said.startswith(f"[{code}] "), said
    assert (flag or spoiled) in said


def test_lines_of_the_log_have_level_and_component(start):
    node = start("--log-requests", "--write-ack-mode=replica")
    with node.login() as client:
        assert client.entries("show replication")["write_ack_mode"] == "majority"
        client.send_bytes(bytes(64))
        logged(node.process, "TRN-001")
    assert node.process.stop() == 0
    lines = [re.sub(r"(?<=127\.0\.0\.1:)\d+", "PORT", line) for line in node.process.lines]
    assert all(re.match(r"\[(INFO|WARN|ERROR)\] \[server\.\w+\] \S", line) for line in lines)
    connection = "[server.connection] connection_id=1 peer=127.0.0.1:PORT"
    for beginning in (
        "[WARN] [server.security] the default credentials",
        "[INFO] [server.startup] vaylix ",
        f"[INFO] {connection} request_id={UUID(int=2)} opcode=ShowReplication",
        f"[WARN] {connection} [TRN-001] Invalid Frame",
        "[INFO] [server.shutdown] stopped",
    ):
        assert any(line.startswith(beginning) for line in lines), beginning


def test_lines_of_the_log_can_be_json(start):
    node = start("--log-format=json")
    assert node.process.stop() == 0
    events = list(map(json.loads, node.process.lines))
    assert {"server.startup", "server.shutdown"} <= {event["component"] for event in events}


def count(client, metric):
    return int(dict(client.ask(vtp.Metrics()).pairs)[metric.encode()])


def test_periodic_tasks_wait_for_their_period_and_a_failed_snapshot_is_tried_again(start, tmp_path):
    def every(seconds):
        flags = (
            f"--{task}-interval-seconds={seconds}" for task in ("snapshot", "expiration-sweep")
        )
        return start(*flags)

    write = vtp.Set(b"k", b"v", expiration=vtp.Expiration(vtp.TimeUnit.MILLISECONDS, 1))
    rarely, often = every(3600), every(1)
    with rarely.login() as rare, often.login() as client:
        assert rare.ask(write) == Ok()
        eventually(lambda: count(client, SNAPSHOTS) == 1)
        snapshots = often.data / "snapshots"
        aside = snapshots.rename(tmp_path / "aside")
        snapshots.touch()
        assert client.ask(write) == Ok()
        logged(often.process, "no snapshot was taken")
        # In one step, since the next try can come at any moment.
        (tmp_path / "link").symlink_to(aside)
        (tmp_path / "link").replace(snapshots)
        eventually(lambda: count(client, SNAPSHOTS) == 2 and count(client, SWEEPS))
        assert (count(rare, SNAPSHOTS), count(rare, SWEEPS)) == (0, 0)
