"""Writes to three nodes, beside an etcd of three nodes that is measured in turn.

First all clients are at the leader; then 64 are spread over the nodes, whose followers forward.
Both sync each write on a majority before they answer it, and neither asks for a login. All six
nodes share machine and disk, and every client has a connection of its own.
"""

from __future__ import annotations

import itertools
import shutil
import statistics
import tempfile
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from _etcd import start_etcd
from _load import KEYS, Group, build_load_generator, compare, put_load, read_options

from vaylix_server.testing import ClusterProcesses

if TYPE_CHECKING:
    import argparse

SHAPES = ((1, 1), (64, 1), (1000, 1))
SPREAD_SHAPE = (64, 1)


def compare_spread(binary: Path, groups: dict[str, Group], options: argparse.Namespace) -> None:
    """Load each group in turn at its leader and at all nodes; print medians."""
    rounds: dict[tuple[str, int], list[tuple[float, ...]]] = {}
    errors: Counter[tuple[str, int]] = Counter()
    for _ in range(options.rounds):
        for (name, group), count in itertools.product(groups.items(), (1, 3)):
            before = group.cpu_seconds()
            run = put_load(
                binary, group.target(count), SPREAD_SHAPE, "set", keys=KEYS, seconds=options.seconds
            )
            writes = max(1, run.rate * options.seconds)
            used = zip(before, group.cpu_seconds(), strict=True)
            cpu_us = [1e6 * (end - begin) / writes for begin, end in used]
            rounds.setdefault((name, count), []).append((run.rate, run.p99_us / 1000, *cpu_us))
            errors[name, count] += run.errors
    print("| server | clients at | SET/s | p99 ms | leader CPU µs | followers CPU µs | errors |")
    print("| --- | --- | --- | --- | --- | --- | --- |")
    rates = {}
    for (name, count), runs in rounds.items():
        rates[name, count], p99, leader, followers = map(statistics.median, zip(*runs, strict=True))
        print(
            f"| {name} | {'the leader' if count == 1 else 'all nodes'} | {rates[name, count]:.0f} "
            f"| {p99:.2f} | {leader:.0f} | {followers:.0f} | {errors[name, count]} |"
        )
    spread = rates["vaylix", 3]
    print(
        f"\nAt all nodes: {spread / rates['vaylix', 1]:.2f} of the rate at the leader, "
        f"{spread / rates['etcd', 3]:.2f} times that of etcd."
    )


def main() -> None:
    options = read_options(__doc__, spread="only compare clients at the leader and at all nodes")
    if shutil.which("etcd") is None:
        print("skipped, since etcd is not installed: apt-get install -y etcd-server")
        return
    # Not below /tmp, which may be memory: both must meet a real disk.
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        directory = Path(name)
        binary = build_load_generator(directory)
        flags = ("--max-connections=1100", "--disable-auth", "--follower-mode=serve")
        with start_etcd(directory, 3) as rival, ClusterProcesses(directory, *flags) as cluster:
            leader = cluster.nodes[cluster.wait_for_leader()]
            nodes = sorted(cluster.nodes.values(), key=lambda node: node is not leader)
            vaylix = Group("vtp2", [(node.address[1], node.pid) for node in nodes])
            groups = {"vaylix": vaylix, "etcd": rival}
            leaders = {name: group.target(1) for name, group in groups.items()}
            for target in leaders.values():
                put_load(binary, target, (8, 1), "fill", keys=KEYS, seconds=0)
            if not options.spread:
                compare(binary, leaders, SHAPES, options, ("set",))
                print()
            compare_spread(binary, groups, options)


if __name__ == "__main__":
    main()
