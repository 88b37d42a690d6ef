"""Clusters of processes whose disks hang or are rolled back, or whose memory is too small."""

from __future__ import annotations

import os
import shutil
import signal
import time

import pytest
from click.testing import CliRunner

import vaylix_protocol as vtp
from vaylix_server.cli import tools
from vaylix_server.testing import ClusterProcesses

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("compared_nodes")]

TIMES = (
    "--replication-heartbeat-interval-ms=100",
    "--replication-election-timeout-min-ms=500",
    "--replication-election-timeout-max-ms=1000",
)
# Syncs take no time, as on a disk that the loop may sync itself, until a pipe exists for the node.
HANGING_DISK = """
import contextlib, os, pathlib, time

def sync(_):
    with contextlib.suppress(FileNotFoundError):
        pathlib.Path(__file__).with_name(str(os.getpid())).read_bytes()

os.fsync = os.fdatasync = sync
time.perf_counter = lambda: 0.0
"""


def wait_until(condition) -> None:
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end, condition
        time.sleep(0.05)


def has_reason(cluster, name: str, reason: str) -> bool:
    return f"{reason}: " in cluster.health(name).get("reason", "")


def test_a_leader_whose_quick_disk_hangs_answers_health_and_hands_over(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(HANGING_DISK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with ClusterProcesses(tmp_path, *TIMES) as cluster:
        old = cluster.wait_for_leader()
        pipe = tmp_path / str(cluster.nodes[old].pid)
        with cluster.admin(old) as client:
            for _ in range(200):
                client.ask(vtp.Set(b"k", b"before"))
            os.mkfifo(pipe)
            client.send([vtp.Set(b"k", b"during")])
            with pipe.open("w"):
                try:
                    with cluster.admin(cluster.wait_for_leader(but=old)) as writer:
                        assert writer.ask(vtp.Set(b"k", b"after")) == vtp.Ok()
                    wait_until(lambda: has_reason(cluster, old, "disk_stalled"))
                    wait_until(lambda: cluster.health(old)["ready"] == "false")
                finally:
                    pipe.unlink()
        wait_until(lambda: cluster.health(old)["status"] == "ready")


def test_the_node_that_has_what_the_others_have_lost_says_to_keep_its_directory(tmp_path):
    with ClusterProcesses(tmp_path, *TIMES) as cluster:
        old = cluster.wait_for_leader()
        restored, late = (name for name in cluster.nodes if name != old)
        for name in (restored, late):
            cluster.wait_until_current(name)
        cluster.nodes[late].kill()
        cluster.nodes[restored].signal(signal.SIGSTOP)
        shutil.copytree(tmp_path / restored, tmp_path / "copy", ignore=lambda *_: ["server.sock"])
        cluster.nodes[restored].signal(signal.SIGCONT)
        with cluster.admin(old) as one, cluster.admin(restored) as other:
            for _ in range(20):
                wait_until(lambda: vtp.Ok() in [c.ask(vtp.Set(b"k", b"v")) for c in (one, other)])
        for name in (old, restored):
            cluster.nodes[name].kill()
        shutil.rmtree(tmp_path / restored)
        (tmp_path / "copy").rename(tmp_path / restored)
        for node in [cluster.start(restored), cluster.start(late)]:
            node.wait_until_listening()
        cluster.wait_for_leader(but=old)
        cluster.start(old).wait_until_listening()
        wait_until(lambda: has_reason(cluster, old, "history_diverged"))
        health = cluster.health(old)
        assert "keep its data directory" in health["reason"]
        assert ("log_failed" in health["reason"], health["ready"]) == (False, "false")
        cluster.nodes[old].kill()

        kept = (tmp_path / old).rename(tmp_path / "kept")
        dump = CliRunner().invoke(tools.storage, ["dump", f"--data-dir={kept}", "--json"])
        assert '"key":"k"' in dump.stdout.replace(" ", ""), dump.output
        cluster.start(old).wait_until_listening()
        with cluster.admin(cluster.wait_for_leader(but=old)) as client:
            address = f"127.0.0.1:{cluster.nodes[old].address[1]}"
            steps = [vtp.ClusterRemove(old), vtp.ClusterJoin(old, address), vtp.Set(b"k", b"new")]
            assert [client.ask(step) for step in steps] == [vtp.Ok()] * 3
        with cluster.admin(old) as client:
            wait_until(lambda: client.ask(vtp.Get(b"k")) == vtp.Value(b"new"))


def test_a_replica_gets_a_new_snapshot_for_a_damaged_one_if_it_has_the_memory(
    tmp_path, monkeypatch
):
    flags = (*TIMES, "--wal-retain-segments=0", "--snapshot-retain=1")
    with (
        ClusterProcesses(tmp_path, *flags, count=1) as cluster,
        cluster.admin(cluster.wait_for_leader()) as writer,
    ):
        writer.ask_all([vtp.Set(b"%d" % number, bytes(1000)) for number in range(100)])
        assert writer.ask(vtp.Save()) == vtp.Ok()
        segments = set((tmp_path / "n1" / "wal").iterdir())

        def has_shortened_log() -> bool:
            assert writer.ask_all([vtp.Set(b"k", b"v"), vtp.Save()]) == [vtp.Ok()] * 2
            return segments.isdisjoint((tmp_path / "n1" / "wal").iterdir())

        wait_until(has_shortened_log)
        (damaged,) = (tmp_path / "n1" / "snapshots").iterdir()
        os.truncate(damaged, damaged.stat().st_size - 1)
        with monkeypatch.context() as patch:
            patch.setenv("VAYLIX_MAX_MEMORY_BYTES", "20MB")
            cluster.add("replica", upstream="n1")
        wait_until(lambda: has_reason(cluster, "replica", "snapshot_refused"))
        assert "raise --max-memory-bytes" in cluster.health("replica")["reason"]
        wait_until(lambda: not damaged.exists())
        cluster.nodes["replica"].stop()
        cluster.add("replica", upstream="n1")
        cluster.wait_until_current("replica")
        with cluster.admin("replica") as reader:
            assert reader.ask(vtp.DbSize()) == vtp.CountReply(101)
        assert cluster.health("n1")["status"] == "ready"
