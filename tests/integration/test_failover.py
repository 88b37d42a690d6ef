"""A leader that is killed is replaced without an election timeout."""

from __future__ import annotations

import pytest

import vaylix_protocol as vtp
from vaylix_server.testing import ClusterProcesses

pytestmark = [pytest.mark.long, pytest.mark.smoke]

# Longer than the test may take.
TIMES = (
    "--replication-election-timeout-min-ms=500000",
    "--replication-election-timeout-max-ms=600000",
)


def test_followers_elect_a_successor_when_the_leader_refuses_connections(tmp_path) -> None:
    cluster = ClusterProcesses(tmp_path, *TIMES)
    cluster.start("n2", "--replication-role=leader")
    with cluster:
        assert cluster.wait_for_leader() == "n2"
        with cluster.admin("n2") as client:
            assert client.ask(vtp.Incr(b"k")) == vtp.Integer(1)
        for name in ("n1", "n3"):
            cluster.wait_until_current(name)
        cluster.nodes.pop("n2").kill()
        with cluster.admin(cluster.wait_for_leader()) as client:
            assert client.ask(vtp.Incr(b"k")) == vtp.Integer(2)
        # A leader that stops would try to hand over, for an election timeout.
        while cluster.nodes:
            cluster.nodes.popitem()[1].kill()
