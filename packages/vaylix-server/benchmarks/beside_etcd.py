"""SETs and linearizable GETs on three nodes, beside an etcd of three nodes, measured in turn.

Both sync each write on a majority before they answer it, both confirm each read with a majority,
and neither asks for a login. All six nodes share machine and disk, and every client has a
connection of its own. Spread clients use the nodes in turn, so a single one is at a follower.

With `--production` both have TLS, also between nodes, and a user who is limited to a prefix.
Vaylix also has a continuous backup and metrics.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import sys
from contextlib import ExitStack
from typing import TYPE_CHECKING, NamedTuple

from _etcd import start_etcd
from _load import KEYS, Group, add_installations, group_of, put_load, workplace, wrapper_of
from _production import PASSWORD, PATTERN, USER, Setup, add_user

from vaylix_protocol import Get, Set, Value
from vaylix_server.testing import ClusterProcesses

if TYPE_CHECKING:
    from pathlib import Path

ROWS = (
    *("set-1", "set-64", "set-1000", "set-64-spread"),
    *("get-1", "get-64", "get-1-spread", "get-64-spread"),
)
FLAGS = ("--max-connections=1100",)


class Run(NamedTuple):
    """One load on one group; CPU time is for one request, and of both followers together."""

    rate: float
    p99_ms: float
    leader_cpu_us: float
    followers_cpu_us: float
    errors: int


def measure(binary: Path, group: Group, row: str, seconds: float) -> Run:
    """Put the load of a row on a group."""
    workload, clients, *spread = row.split("-")
    target = group.target(at_all_nodes=bool(spread))
    before = group.cpu_seconds()
    run = put_load(binary, target, (int(clients), 1), workload, keys=KEYS, seconds=seconds)
    used = zip(before, group.cpu_seconds(), strict=True)
    leader, followers = (1e6 * (end - begin) / max(1, run.requests) for begin, end in used)
    return Run(run.rate, run.p99_us / 1000, leader, followers, run.errors + run.misses)


def format_row(row: str, rounds: list[list[Run]]) -> str:
    """Return the medians of the rounds; a ratio is the median of each round's own.

    A round has the runs of Vaylix, of etcd, and perhaps of the baseline.
    """
    ours, theirs, *baselines = (
        Run(*map(statistics.median, zip(*runs, strict=True))) for runs in zip(*rounds, strict=True)
    )
    ratios = [runs[0].rate / runs[1].rate for runs in rounds]
    line = (
        f"| {row} | {ours.rate:.0f} | {theirs.rate:.0f} | {statistics.median(ratios):.2f} "
        f"| {min(ratios):.2f} to {max(ratios):.2f} | {ours.p99_ms:.2f} | {theirs.p99_ms:.2f} "
        f"| {ours.leader_cpu_us:.0f} | {ours.followers_cpu_us:.0f} "
        f"| {sum(run.errors for runs in rounds for run in runs)} |"
    )
    for baseline in baselines:
        ratio = statistics.median(runs[0].rate / runs[2].rate for runs in rounds)
        line += f" {ratio:.2f} | {baseline.leader_cpu_us:.0f} | {baseline.followers_cpu_us:.0f} |"
    return line


def check_reads(cluster: ClusterProcesses, leader: str) -> None:
    """End the program if a GET misses the SET before it, as on a follower that only redirects."""
    for name in cluster.nodes:
        if name != leader:
            cluster.wait_until_current(name)
        with cluster.admin(leader) as writer, cluster.admin(name) as reader:
            for number in range(50):
                value = f"{name}:{number}".encode()
                writer.ask(Set(b"latest", value))
                if (reply := reader.ask(Get(b"latest"))) != Value(value):
                    sys.exit(f"reads of {name} are not linearizable: {reply} instead of {value!r}")


def start_vaylix(stack: ExitStack, directory: Path, programs: Path, setup: Setup | None) -> Group:
    tls = None if setup is None else setup.context
    cluster = ClusterProcesses(directory, *FLAGS, tls=tls, wrapper=wrapper_of(programs))
    stack.push(cluster)
    for name in ("n1", "n2", "n3"):
        cluster.start(name, *(setup.node_flags(directory.name) if setup else ["--disable-auth"]))
    for node in cluster.nodes.values():
        node.wait_until_listening()
    leader = cluster.wait_for_leader()
    if setup is not None:
        with cluster.admin(leader) as admin:
            add_user(admin, USER, PATTERN)
    check_reads(cluster, leader)
    group = group_of(cluster)
    return group if setup is None else group._replace(user=USER, password=PASSWORD, has_tls=True)


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5, help="of each run")
    parser.add_argument("--production", action="store_true", help="with TLS, grants and a backup")
    add_installations(parser)
    return parser.parse_args()


def main() -> None:
    options = read_options()
    if shutil.which("etcd") is None:
        print("skipped, since etcd is not installed: apt-get install -y etcd-server")
        return
    with workplace() as (directory, binary), ExitStack() as stack:
        setup = Setup(directory) if options.production else None
        groups = [
            start_vaylix(stack, directory / "vaylix", options.programs, setup),
            stack.enter_context(start_etcd(directory, 3, setup)),
        ]
        titles = ["load", "Vaylix/s", "etcd/s", "ratio", "range", "p99 ms", "etcd p99 ms"]
        titles += ["leader CPU µs", "followers CPU µs", "errors"]
        if options.baseline:
            groups.append(start_vaylix(stack, directory / "baseline", options.baseline, setup))
            titles += ["of baseline", "its leader CPU µs", "its followers CPU µs"]
        for group in groups:
            put_load(binary, group.target(), (64, 1), "fill", keys=KEYS, seconds=0)
        print(f"| {' | '.join(titles)} |\n{'| --- ' * len(titles)}|")
        for row in options.rows:
            if setup is not None:
                setup.scrape()
            rounds = [
                [measure(binary, group, row, options.seconds) for group in groups]
                for _ in range(options.rounds)
            ]
            print(format_row(row, rounds), flush=True)


if __name__ == "__main__":
    main()
