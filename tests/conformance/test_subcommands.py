"""The offline tools that 0.9 had: their flags, their twelve lines, and their errors."""

import shutil
import time

import pytest

from support.processes import FORMAT_3, failure, tree, vaylix
from vaylix_protocol import Get, Ok, Set, Value
from vaylix_server.testing import ServerProcess

pytestmark = pytest.mark.long

TWELVE = """
snapshot_present storage_format_version snapshot_size_bytes last_snapshot_sequence
last_snapshot_at_ms wal_segment_count sealed_wal_segment_count active_wal_segment_count
active_wal_start_sequence oldest_retained_sequence newest_sequence wal_size_bytes
"""
WAL_FLAGS = ("--wal-sync=flush", "--wal-segment-size-bytes=8192", "--wal-retain-segments=4")


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """After the state machine version and the admin, entries 3 and 4 set `k` to their number."""
    path = tmp_path_factory.mktemp("tools") / "data"
    with ServerProcess(path) as server, server.admin() as client:
        assert client.ask_all([Set(b"k", b"3"), Set(b"k", b"4")]) == [Ok(), Ok()]
    return path


def inspection(ended):
    assert ended.code == 0, ended.err
    found = dict(line.split("=") for line in ended.out.splitlines())
    assert list(found)[:12] == TWELVE.split()
    return found


@pytest.mark.parametrize("tool", ["storage verify", "storage migrate", "pitr inspect"])
def test_a_tool_reports_and_changes_nothing(data, tool):
    before = tree(data)
    found = inspection(vaylix(*WAL_FLAGS, *tool.split(), VAYLIX_DATA_DIR=data))
    expected = {
        "snapshot_present": "true",
        "snapshot_size_bytes": str((data / "snapshots/4.snapshot").stat().st_size),
        "last_snapshot_sequence": "4",
        "wal_segment_count": str(len(list(data.glob("wal/*.wal")))),
        "oldest_retained_sequence": "1",
        "newest_sequence": "4",
    }
    assert {name: found[name] for name in expected} == expected
    assert tree(data) == before


def test_a_missing_directory_is_not_created(tmp_path):
    failure(vaylix("storage", "verify", "--data-dir", tmp_path / "none"))
    assert list(tmp_path.iterdir()) == []


def restore(source, target, *point):
    return vaylix("pitr", "restore", "--source-dir", source, "--target-dir", target, *point)


def test_a_restore_includes_its_point(start, data, tmp_path):
    assert inspection(restore(data, tmp_path / "a", "--to-sequence=3"))["newest_sequence"] == "3"
    with start(data=tmp_path / "a").login() as client:
        assert client.ask(Get(b"k")) == Value(b"3")
    now = f"--to-timestamp-ms={time.time_ns() // 1_000_000}"
    assert inspection(restore(data, tmp_path / "b", now, "--no-strict"))["newest_sequence"] == "4"


def test_a_restore_needs_another_target_and_a_point_of_the_history(data, tmp_path):
    assert failure(restore(data, data, "--to-sequence=3")).startswith("[ENG-011]")
    refused = restore(data, tmp_path / "a", "--to-sequence=5")
    assert (refused.code, refused.err[:9]) == (1, "[ENG-012]")
    assert refused.err.endswith(" --to-sequence 4\n")
    assert list(tmp_path.iterdir()) == []


def test_a_log_in_one_file_has_to_be_migrated(tmp_path):
    old = shutil.copytree(FORMAT_3 / "k2_legacy_wal_log", tmp_path / "old")
    assert failure(restore(old, tmp_path / "a", "--to-sequence=1")).startswith("[ENG-010]")
    inspection(vaylix("storage", "migrate", "--data-dir", old))
    assert not (old / "wal.log").exists()
