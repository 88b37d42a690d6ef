"""What the clients of a leader notice while a new node receives a snapshot of a million keys."""

from __future__ import annotations

import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from _load import Target, build_load_generator, put_load

import vaylix_protocol as vtp
from vaylix_server.testing import ClusterProcesses, SocketClient

KEYS = 1_000_000
SECONDS = 8


def join(operator: SocketClient, name: str, address: str) -> float:
    """Return the seconds until a new node is a voter."""
    # The load generator logs in first.
    time.sleep(1)
    started, by_snapshot = time.monotonic(), False
    assert operator.ask(vtp.ClusterJoin(name, address)) == vtp.Ok()
    while time.monotonic() - started < SECONDS - 1:
        reply = operator.ask(vtp.ShowReplication())
        assert isinstance(reply, vtp.Entries), reply
        fields = dict(reply.pairs)
        by_snapshot |= f"follower.{name}.snapshot_percent".encode() in fields
        if fields[f"member.{name}.voter".encode()] == b"true":
            assert by_snapshot, "it got the log instead"
            return time.monotonic() - started
        time.sleep(0.05)
    raise TimeoutError("the node has not caught up while the load lasted")


def main() -> None:
    flags = ("--wal-retain-segments=0", "--snapshot-retain=1")
    # Not below /tmp, which may be memory: syncs must meet a real disk.
    with (
        tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as directory,
        ClusterProcesses(Path(directory), *flags) as cluster,
        cluster.admin(leader := cluster.wait_for_leader()) as operator,
        ThreadPoolExecutor(1) as beside,
    ):
        binary = build_load_generator(Path(directory))
        port = str(cluster.nodes[leader].address[1])
        target = Target("vtp2", "127.0.0.1", port, "vaylix", cluster.password)
        put_load(binary, target, (8, 64), "fill", keys=KEYS, seconds=0)
        for name in cluster.nodes:
            with cluster.admin(name) as client:
                assert client.ask(vtp.Save()) == vtp.Ok()
        print("| meanwhile | op | /s | p99 ms | longest ms |\n| --- | --- | --- | --- | --- |")
        for workload in ("get", "set"):
            for name in ("", f"new-{workload}"):
                joined = beside.submit(join, operator, name, cluster.add(name)) if name else None
                load = put_load(binary, target, (4, 1), workload, keys=KEYS, seconds=SECONDS)
                assert not load.errors, load
                what = f"a node catches up, in {joined.result():.1f} s" if joined else "nothing"
                print(
                    f"| {what} | {workload.upper()} | {load.rate:.0f} | {load.p99_us / 1000:.1f} "
                    f"| {load.max_us / 1000:.1f} |"
                )
            assert operator.ask(vtp.ClusterRemove(name)) == vtp.Ok()
            cluster.nodes.pop(name).kill()


if __name__ == "__main__":
    main()
