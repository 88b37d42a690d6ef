"""The secret of a cluster lies in its encrypted log and snapshots, and in no other file."""

import base64
import json
import time
from contextlib import closing

import msgspec
import pytest

import vaylix_protocol as vtp
from vaylix_server.testing import ClusterProcesses
from vaylix_storage import BatchKind, Engine

pytestmark = pytest.mark.long

FLAGS = (
    "--replication-heartbeat-interval-ms=100",
    "--replication-election-timeout-min-ms=500",
    "--replication-election-timeout-max-ms=1000",
    "--wal-retain-segments=0",
)


def kill_once_logged(cluster, directory):
    cluster.wait_for_leader()
    end = time.monotonic() + 60
    for name in cluster.nodes:
        path = directory / name / "cluster-state.json"
        while not path.exists() or "secret" in json.loads(path.read_bytes()):
            assert time.monotonic() < end, f"{name} keeps the secret in its file"
            time.sleep(0.05)
    for node in cluster.nodes.values():
        node.kill()


def entry_of_secret(log):
    return next((one for one in log.read(1) if one.kind == BatchKind.NOOP and one.payload), None)


def restart(cluster):
    """Start all nodes with credentials that differ, so that only the secret can connect them."""
    for name in cluster.nodes:
        cluster.start(name, "--replication-user=peer", f"--replication-password={name}")
    with cluster.admin(cluster.wait_for_leader()) as client:
        assert client.ask(vtp.Set(b"k", b"1")) == vtp.Ok()


def test_nodes_find_the_secret_in_the_log_and_then_in_the_snapshot(tmp_path):
    with ClusterProcesses(tmp_path, *FLAGS, count=2) as cluster:
        kill_once_logged(cluster, tmp_path)
        with closing(Engine.open(tmp_path / "n1", now_ms=0)) as engine:
            secret = entry_of_secret(engine.log).payload[:32]
            # A node stores its commit point only with its next write.
            engine.log.append((), msgspec.structs.replace(engine.log.hard_state, commit=0))
        # Without a quorum it does not learn that the entry is committed.
        cluster.start("n1").wait_until_listening()
        assert cluster.nodes["n1"].stop() == 0
        files = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
        assert secret not in files
        assert base64.b64encode(secret) not in files
        restart(cluster)
        for name in cluster.nodes:
            with cluster.admin(name) as client:
                assert client.ask(vtp.Save()) == vtp.Ok()
        kill_once_logged(cluster, tmp_path)
        restart(cluster)


def test_a_log_without_the_secret_is_refused_unless_the_file_still_has_it(tmp_path):
    with ClusterProcesses(tmp_path, *FLAGS, count=1) as cluster:
        kill_once_logged(cluster, tmp_path)
        with closing(Engine.open(tmp_path / "n1", now_ms=0)) as engine:
            entry = entry_of_secret(engine.log)
            engine.log.append((), msgspec.structs.replace(engine.log.hard_state, commit=0))
            engine.log.truncate_after(entry.first_index - 1)
        code, errors = cluster.start("n1").wait()
        assert code == 1
        assert "SRV-030" in errors
        assert "vaylix cluster recover" in errors

        path = tmp_path / "n1" / "cluster-state.json"
        stored = json.loads(path.read_bytes())
        del stored["is_secret_logged"]
        path.write_bytes(msgspec.json.encode(stored | {"secret": entry.payload[:32]}))
        restart(cluster)
        kill_once_logged(cluster, tmp_path)
        restart(cluster)
