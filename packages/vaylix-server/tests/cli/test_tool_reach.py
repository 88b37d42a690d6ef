"""The tools for data directories say up to which time their result reaches."""

import json
import shlex
import shutil
import struct
import zlib
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster
from support.sample_directory import NOW_MS, Sample
from vaylix_protocol.reach import describe_reach
from vaylix_server.cli.command import root_command
from vaylix_storage import Batch, BatchKind, Engine, FileKeyProvider, RealVfs, Store
from vaylix_storage.format3._reading import read_directory

FORMAT_3 = Path(__file__).parents[3] / "vaylix-storage/tests/data/format3/b_snapshot_and_wal"


def run(line, directory, *flags):
    words = [*line.split(), f"--data-dir={directory}", *flags]
    return CliRunner().invoke(root_command(), words, catch_exceptions=False)


@pytest.fixture
def sample(tmp_path):
    """A directory whose batch with the first index N has the time `NOW_MS` + N."""
    sample = Sample(tmp_path / "data", RealVfs())
    sample.fill(clean=True)
    return sample


@pytest.mark.parametrize("flags", [(), ("--output=json",)])
def test_a_copy_reaches_up_to_its_last_write(sample, tmp_path, flags):
    done = run("storage copy", sample.path, f"--target-dir={tmp_path}/copy", *flags)
    assert (done.exit_code, done.stderr) == (0, describe_reach(NOW_MS + 15) + "\n")


@pytest.mark.parametrize(
    "line",
    [
        "storage dump --data-dir=data",
        "storage copy --data-dir=data --target-dir=new",
        f"pitr restore --source-dir=data --target-dir=new --no-strict --to-timestamp-ms={2**60}",
    ],
)
def test_a_write_that_is_dated_after_the_year_9999_fails_no_tool(tmp_path, monkeypatch, line):
    monkeypatch.chdir(tmp_path)
    with Store.open("data", now_ms=lambda: NOW_MS * 1000) as store:
        store.set(b"k", b"v")
    done = CliRunner().invoke(root_command(), line.split(), catch_exceptions=False)
    assert (done.exit_code, describe_reach(None) in done.stderr) == (0, True), done.stderr


def test_a_dump_warns_and_exits_with_8_only_for_a_gap(sample):
    (sample.wal / "1-4.wal").unlink()
    whole = run("storage dump", sample.path)
    assert (whole.exit_code, whole.stderr) == (0, describe_reach(NOW_MS + 15) + "\n")
    (sample.wal / "7-10.wal").unlink()
    broken = run("storage dump", sample.path)
    assert broken.exit_code == 8
    assert broken.stderr.startswith(f"{whole.stderr}warning: the dump is incomplete")
    assert "5-6.wal from entry 5" in broken.stdout


@pytest.mark.parametrize("flags", [(), ("--yes",)])
def test_a_repair_that_cuts_the_log_reaches_up_to_the_cut_and_warns(sample, flags):
    segment = sample.wal / "closed-13-16.wal"
    content = bytearray(segment.read_bytes())
    content[500] ^= 1
    segment.write_bytes(content)
    said = run("storage repair", sample.path, *flags).stderr
    assert f"\n{describe_reach(NOW_MS + 13)}\nwarning: the end of the log is damaged" in said


def test_a_migration_reaches_up_to_the_last_write_of_the_old_server(tmp_path):
    shutil.copytree(FORMAT_3, tmp_path / "data")
    reach = describe_reach(read_directory(FORMAT_3, vfs=RealVfs()).last_timestamp_ms)
    assert reach in run("storage migrate", tmp_path / "data").stderr.splitlines()


@pytest.mark.medium
async def test_the_recovery_of_a_cluster_reaches_up_to_the_last_entry_of_the_node(tmp_path):
    async with LocalCluster(tmp_path, count=1) as cluster:
        (node,) = await cluster.roles()
        assert await node.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
    records = map(json.loads, run("storage dump --json", tmp_path / "n1").stdout.splitlines())
    reach = describe_reach(max(record.get("timestamp_ms", 0) for record in records))
    assert reach in run("cluster recover", tmp_path / "n1").stderr.splitlines()


def test_a_dump_shows_the_writes_of_a_store_and_fails_on_an_entry_that_it_cannot_decode(tmp_path):
    with Store.open(tmp_path) as store:
        store.set(b"needle", b"v")
    done = run("storage dump", tmp_path)
    assert (done.exit_code, "needle" in done.stdout) == (0, True)
    key = FileKeyProvider(tmp_path / "storage.key", vfs=RealVfs())
    with closing(Engine.open(tmp_path, vfs=RealVfs(), provider=key, now_ms=1)) as engine:
        fields = {"count": 1, "term": 0, "kind": BatchKind.KEYSPACE, "timestamp_ms": 2**41}
        engine.log.append([Batch.create(first_index=3, payload=b"\xc1", **fields)])
    done = run("storage dump", tmp_path)
    assert (done.exit_code, "entry 3 cannot be decoded" in done.stdout) == (8, True)


@pytest.mark.parametrize(("choice", "value"), [(-2, "5"), (-1, "6")], ids=["skip", "apply"])
def test_a_migration_that_may_count_twice_fails_with_two_lines_that_work(tmp_path, choice, value):
    data, increment = tmp_path / "old data", {"CheckInteger": {"key": "n", "delta": 1}}
    data.mkdir()
    metadata = {"updated_at_ms": 1000, "last_applied_sequence": 1}
    state = {"data": {"n": {"value": b"5"}}, "metadata": metadata}
    (data / "snapshot.bin").write_bytes(msgspec.msgpack.encode(state))
    body = msgspec.msgpack.encode({"sequence": 1, "created_at_ms": 1001, "operations": [increment]})
    (data / "wal.log").write_bytes(struct.pack("<II", len(body), zlib.crc32(body)) + body)
    refused = run("storage migrate", data)
    assert (refused.exit_code, list(tmp_path.iterdir())) == (8, [data])
    _, *words = shlex.split(refused.stderr.splitlines()[choice])
    assert CliRunner().invoke(root_command(), words).exit_code == 0
    key = FileKeyProvider(data / "storage.key", vfs=RealVfs())
    engine = Engine.open(data, vfs=RealVfs(), provider=key, now_ms=1)
    with closing(engine), closing(engine.open_snapshot()) as reader:
        (chunk,) = (plain for section, plain in reader.chunks() if section == "keyspace")
    assert msgspec.msgpack.encode(value.encode()) in chunk
