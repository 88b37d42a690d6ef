"""Wall clocks that are set while the processes of a cluster run."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.compared_nodes import wait_for_agreement
from support.faults import Clocks
from support.processes import eventually
from vaylix_server.testing import ClusterProcesses

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("compared_nodes")]

TIMES = (
    "--replication-heartbeat-interval-ms=100",
    "--replication-election-timeout-min-ms=500",
    "--replication-election-timeout-max-ms=1000",
)
STEP_MS = 55_000


def offset_ms(cluster: ClusterProcesses, name: str) -> int:
    label, _, rest = cluster.health(name)["reason"].partition(": ")
    return int(rest.partition(";")[0]) if label == "clock_offset_ms" else 0


def ask_leader(cluster: ClusterProcesses, command: vtp.Command, but: str | None = None):
    while True:
        with suppress(OSError), cluster.admin(cluster.wait_for_leader(but=but)) as client:
            reply = client.ask(command)
            if not isinstance(reply, vtp.ErrorReply):
                return reply


def test_time_slews_towards_clocks_that_were_set_and_goes_on_without_a_leader(
    tmp_path: Path,
) -> None:
    clocks = Clocks(tmp_path)
    flags = (*TIMES, "--follower-mode=redirect")
    with ClusterProcesses(tmp_path, *flags, wrapper=clocks.wrapper) as cluster:
        first = cluster.wait_for_leader()
        others = [name for name in cluster.nodes if name != first]
        for name in others:
            cluster.wait_until_current(name)
        lifetime = vtp.Expiration(vtp.TimeUnit.MILLISECONDS, STEP_MS - 1000)
        ask_leader(cluster, vtp.Set(b"lock", b"one", expiration=lifetime))
        for name in others:
            clocks.set_offset(cluster.nodes[name].pid, STEP_MS)
        # The leader has not set its own clock: it learns of the step from the others.
        eventually(lambda: 0 < offset_ms(cluster, others[0]) < STEP_MS - 10)

        wait_for_agreement(cluster)
        cluster.nodes[first].kill()
        assert ask_leader(cluster, vtp.Get(b"lock"), first) == vtp.Value(b"one")

        wait_for_agreement(cluster)
        ask_leader(cluster, vtp.Expire(b"lock", 2), first)
        last = cluster.wait_for_leader(but=first)
        cluster.nodes[next(name for name in others if name != last)].kill()
        with cluster.admin(last) as client:
            eventually(lambda: client.ask(vtp.Get(b"lock")) == vtp.NotFound())
