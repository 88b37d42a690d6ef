"""A node that returns behind a thin link with a round trip of 50 ms, as between regions."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest

import vaylix_protocol as vtp
from support.slow_link import SlowLink
from vaylix_server.testing import ClusterProcesses

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.long

LAG_BYTES = 4_000_000
VALUE_BYTES = 40_000


@pytest.mark.parametrize("needs_snapshot", [False, True], ids=["entries", "snapshot"])
def test_a_node_is_sent_what_it_lacks_once(tmp_path: Path, needs_snapshot: bool) -> None:
    flags = ("--wal-retain-segments=0", "--snapshot-retain=1")
    with ClusterProcesses(tmp_path, *flags, count=1) as cluster, ExitStack() as ends:
        with cluster.admin(cluster.wait_for_leader()) as client:
            for number in range(LAG_BYTES // VALUE_BYTES):
                assert client.ask(vtp.Set(b"%d" % number, os.urandom(VALUE_BYTES))) == vtp.Ok()
            oldest, end = b"1", time.monotonic() + 60
            while needs_snapshot and oldest == b"1":
                assert time.monotonic() < end, "the log is not shortened"
                assert client.ask_all([vtp.Set(b"k", b""), vtp.Save()]) == [vtp.Ok()] * 2
                oldest = dict(client.ask(vtp.Info()).pairs)[b"persistence.oldest_retained_sequence"]
            cluster.add("n2")
            port = cluster.nodes["n2"].address[1]
            link = SlowLink(port, bytes_per_second=2e6, round_trip_seconds=0.05)
            ends.callback(link.close)
            assert client.ask(vtp.ClusterJoin("n2", link.address)) == vtp.Ok()
        cluster.wait_until_current("n2")
        assert bool(list((tmp_path / "n2" / "snapshots").glob("*.snapshot"))) == needs_snapshot
        assert LAG_BYTES < link.inward.sent_bytes < 1.2 * LAG_BYTES
