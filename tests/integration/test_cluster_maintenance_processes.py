"""Cluster maintenance as an operator uses it, with processes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_server.testing import ClusterProcesses

pytestmark = pytest.mark.long

FLAGS = (
    "--replication-heartbeat-interval-ms=100",
    "--replication-election-timeout-min-ms=500",
    "--replication-election-timeout-max-ms=1000",
    "--write-ack-mode=all",
)
ON, OFF = vtp.ClusterMaintenanceOn("moving"), vtp.ClusterMaintenanceOff()
SET = vtp.Set(b"k", b"v")


def ask_leader(cluster: ClusterProcesses, command: vtp.Command, *, but: str | None = None) -> str:
    """Return the code of the reply, or "OK"; a busy machine may change the leader meanwhile."""
    while True:
        with cluster.admin(cluster.wait_for_leader(but=but)) as client:
            code = getattr(client.ask(command), "code", "OK")
        if code != "SRV-037":
            return code


def test_it_survives_a_failover_and_a_recovery_and_needs_only_a_majority(tmp_path: Path) -> None:
    with ClusterProcesses(tmp_path, *FLAGS) as cluster:
        assert ask_leader(cluster, ON) == "OK"
        first = cluster.wait_for_leader()
        cluster.nodes[first].kill()
        assert ask_leader(cluster, SET, but=first) == "SRV-033"
        assert ask_leader(cluster, OFF, but=first) == "OK"
        assert ask_leader(cluster, ON, but=first) == "OK"
        last = cluster.wait_for_leader(but=first)
        for name, node in cluster.nodes.items():
            if name != first:
                node.kill()
        recover = ("cluster", "recover", "--data-dir", tmp_path / last, "--yes")
        subprocess.run([sys.executable, "-m", "vaylix_server", *recover], check=True)
        cluster.start(last).wait_until_listening()
        replies = [ask_leader(cluster, command) for command in (SET, OFF, SET)]
        assert replies == ["SRV-033", "OK", "OK"]
