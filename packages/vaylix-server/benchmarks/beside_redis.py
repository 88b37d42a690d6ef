"""What applications send, beside a Valkey or Redis with `appendfsync always`, compared by ratio.

Everything is at its default: writes synced, encryption, authentication and metrics on. Rounds are
interleaved and their medians compared; on a shared machine only the ratio means something. 50x16 is
50 connections with 16 steps in flight on each. kvload_requests.h and _redis_programs.py define
the workloads. With `--resp`, the last rows compare a follower of three nodes with their leader.
Their CPU times are those of all three nodes. The row before them runs a script in the production
setup: a tenant with a prefix grant and a quota in database 1, beside the administrator.

`--production` measures the setup of the production guide instead; see _production_rows.py.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from _load import (
    Target,
    add_installations,
    find_redis,
    free_port,
    put_load,
    running,
    start_redis,
    start_server,
    workplace,
    wrapper_of,
)
from _production import Setup
from _production_rows import UNCACHED_KEYS, compare_in_production
from _redis_programs import PROGRAMS, SCRIPTS, SESSIONS, run_program

from vaylix_server.testing import ClusterProcesses

MILLION = 1_000_000
# For each shape, the ratios of a row by the titles of their columns.
Ratios = list[dict[str, float]]


class Row(NamedTuple):
    name: str
    workload: str
    fill: str = "fill"
    value_bytes: int = 64
    keys: int = 1000
    # For Vaylix; the other server has no compression.
    protocol: str = "vtp2"

    @property
    def is_in_mean(self) -> bool:
        is_apart = self.workload in SCRIPTS or self.workload in SESSIONS
        return self.value_bytes == 64 and self.protocol == "vtp2" and not is_apart


ROWS = (
    Row("everyday mix", "everyday", "fillex"),
    Row("GET", "get"),
    Row("SET", "set"),
    Row("GET with lifetime", "get", "fillex"),
    Row("SET EX", "setex", "fillex"),
    Row("EXISTS", "exists"),
    Row("INCR", "incr"),
    Row("MGET of 10", "mget"),
    Row("MSET of 10", "mset"),
    Row("INCR + EXPIRE", "ratelimit"),
    Row("SET NX PX, DEL", "lock"),
    Row("MULTI of 3", "multi"),
    Row("GET, zstd always", "get", protocol="vtp2Z"),
    Row("SET, zstd always", "set", protocol="vtp2Z"),
    Row("GET 1 KiB", "get", value_bytes=1024),
    Row("SET 1 KiB", "set", value_bytes=1024),
    Row("GET 1 KiB, zstd", "get", value_bytes=1024, protocol="vtp2z"),
    Row("GET 1 KiB, zstd, uncached", "get", value_bytes=1024, keys=UNCACHED_KEYS, protocol="vtp2z"),
    Row("SET 1 KiB, zstd", "set", value_bytes=1024, protocol="vtp2z"),
    Row("GET 64 KiB", "get", value_bytes=65536, keys=100),
    Row("GET 64 KiB, zstd", "get", value_bytes=65536, keys=100, protocol="vtp2z"),
    Row("GET 64 KiB, zstd, uncached", "get", value_bytes=65536, keys=2000, protocol="vtp2z"),
    Row("SET 64 KiB", "set", value_bytes=65536, keys=100),
    Row("GET, million keys", "get", keys=MILLION),
    Row("SET, million keys", "set", keys=MILLION),
    Row("SET EX, million keys", "setex", "fillex", keys=MILLION),
    Row("everyday mix, million keys", "everyday", "fillex", keys=MILLION),
)
RESP_ROWS = (
    *(row for row in ROWS if row.name in ("GET", "SET", "SET EX", "INCR")),
    *(row for row in ROWS if row.workload in ("mget", "mset")),
    Row("MULTI, INCR, EXPIRE, EXEC", "transaction"),
    Row("APPEND", "append"),
    Row("INCR + EXPIRE NX", "window"),
    *(Row(f"{name}: script on many keys", name) for name in SCRIPTS),
    *(Row(f"{name}: script on one key", name, keys=1) for name in SCRIPTS),
    Row("session in a hash: HGETALL, HSET + PEXPIRE", "session"),
    Row("HSET in a hash of 1 000 fields", "large hash", keys=100),
    Row("session and limiter: EVALSHA, GET, SETEX", "limiter and session"),
)
TENANT_ROW = Row("limits: script of a tenant, with TLS", "limits")
FOLLOWER_ROWS = (
    Row("INCR through a follower", "counter"),
    Row("MULTI through a follower", "transaction"),
    Row("GET, SET + PEXPIRE through a follower", "string session"),
)


class Result(NamedTuple):
    rate: float
    # Of the server for one request; it varies less than a rate.
    cpu_us: float


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.5)
    parser.add_argument("--only", action="append", metavar="WORD", help="rows with this word")
    parser.add_argument("--shape", action="append", metavar="1x1", help="instead of 50x1, 50x16")
    parser.add_argument("--redis", metavar="PATH", help="instead of valkey-server, redis-server")
    parser.add_argument("--resp", action="store_true", help="use the Redis protocol of Vaylix")
    parser.add_argument("--cpu", action="store_true", help="add the CPU time for a request")
    parser.add_argument("--production", action="store_true", help="with TLS, grants and a backup")
    add_installations(parser)
    options = parser.parse_args()
    options.shape = options.shape or ["50x1", "50x16"]
    options.redis = options.redis or find_redis()
    return options


def start_vaylix(stack: ExitStack, directory: Path, programs: Path, *, resp: bool) -> Target:
    port = free_port()
    flags = ("--listen", f"resp=127.0.0.1:{port}") if resp else ()
    target = stack.enter_context(running(start_server(directory, *flags, programs=programs)))
    return target._replace(protocol="resp", port=str(port)) if resp else target


def start_servers(stack: ExitStack, directory: Path, options: argparse.Namespace) -> list[Target]:
    """Return Vaylix, its rival, and the baseline if there is one."""
    servers = [
        start_vaylix(stack, directory / "vaylix", options.programs, resp=options.resp),
        stack.enter_context(running(start_redis(directory / "redis", options.redis))),
    ]
    if options.baseline:
        servers.append(start_vaylix(stack, directory / "old", options.baseline, resp=options.resp))
    return servers


def start_cluster(stack: ExitStack, directory: Path, programs: Path) -> list[Target]:
    """Return the Redis ports of a follower and of the leader."""
    listen = "--listen=resp=127.0.0.1:0"
    cluster = stack.enter_context(ClusterProcesses(directory, listen, wrapper=wrapper_of(programs)))
    leader = cluster.wait_for_leader()
    follower = next(name for name in cluster.nodes if name != leader)
    cluster.wait_until_current(follower)
    nodes = [cluster.nodes[follower], cluster.nodes[leader]]
    pids = {node.pid for node in cluster.nodes.values()}
    return [
        Target("resp", host, str(port), "vaylix", cluster.password, node.pid, (*pids - {node.pid},))
        for node in nodes
        for host, port in [node.address_of("resp")]
    ]


def run_once(binary: Path, target: Target, row: Row, shape: str, seconds: float) -> Result:
    if target.protocol == "vtp2":
        target = target._replace(protocol=row.protocol)
    connections, depth = map(int, shape.split("x"))
    if row.workload in PROGRAMS:
        run = run_program(binary, target, (connections, depth), row.workload, row.keys, seconds)
        return Result(run.rate, run.cpu_us)
    run = put_load(
        binary,
        target,
        (connections, depth),
        row.workload,
        keys=row.keys,
        seconds=seconds,
        value_bytes=row.value_bytes,
    )
    if run.errors or (row.workload == "get" and run.misses):
        sys.exit(f"{row.name}, {target.protocol}: {run}")
    return Result(run.rate, run.cpu_us)


def measure(
    binary: Path, servers: list[Target], row: Row, shape: str, options: argparse.Namespace
) -> list[Result]:
    """Return the medians of each server."""
    rounds = [
        [run_once(binary, server, row, shape, options.seconds) for server in servers]
        for _ in range(options.rounds)
    ]
    return [
        Result(*map(statistics.median, zip(*runs, strict=True)))
        for runs in zip(*rounds, strict=True)
    ]


class Table:
    """Prints the rates of a server and its rival, and those of a baseline, for each shape."""

    def __init__(self, ours: str, rival: str, options: argparse.Namespace) -> None:
        self._columns = [f"{ours}/s", f"{rival}/s", "ratio"]
        self._columns += ["baseline ratio", "of baseline"] * bool(options.baseline)
        if options.cpu:
            self._columns += ["µs", f"{rival} µs", *["baseline µs"] * bool(options.baseline)]
        self._names = ours, rival
        titles = [f"{shape} {column}" for shape in options.shape for column in self._columns]
        _print_row("workload", *titles)
        _print_row("---", *["---:"] * len(titles))

    def add(self, name: str, shapes: list[list[Result]]) -> Ratios:
        """Print the results of each shape: ours, the rival's, the baseline's, and its rival's."""
        ratios, cells = [], []
        for results in shapes:
            ours, theirs, *others = results
            found = {"ratio": ours.rate / theirs.rate}
            used = {"µs": ours.cpu_us, f"{self._names[1]} µs": theirs.cpu_us}
            if others:
                baseline, its_rival, *_ = *others, theirs
                found["baseline ratio"] = baseline.rate / its_rival.rate
                found["of baseline"] = ours.rate / baseline.rate
                used["baseline µs"] = baseline.cpu_us
            texts = {column: f"{figure:.2f}" for column, figure in (found | used).items()}
            for each, result in zip(self._names, results, strict=False):
                texts[f"{each}/s"] = f"{result.rate:,.0f}".replace(",", " ")
            cells += [texts.get(column, "") for column in self._columns]
            ratios.append(found)
        _print_row(name, *cells)
        return ratios

    def add_mean(self, name: str, rows: list[Ratios]) -> None:
        """Print the geometric mean of rows; nothing without rows."""
        means = [
            {column: statistics.geometric_mean(row[column] for row in found) for column in found[0]}
            for found in zip(*rows, strict=True)
        ]
        if not means:
            return
        cells = [f"**{m[each]:.2f}**" if each in m else "" for m in means for each in self._columns]
        _print_row(name, *cells)


def _print_row(*cells: str) -> None:
    print("| " + " | ".join(cells) + " |", flush=True)


def compare_servers(rows: list[Row], options: argparse.Namespace) -> None:
    table = Table("Vaylix", Path(options.redis).name.removesuffix("-server").title(), options)
    ratios: dict[Row, Ratios] = {}
    # A million keys get new servers, for which no snapshot is due because of the rows before.
    for is_large in sorted({row.keys == MILLION for row in rows}):
        with workplace() as (directory, binary), ExitStack() as stack:
            servers, filled = start_servers(stack, directory, options), ""
            for row in (row for row in rows if (row.keys == MILLION) == is_large):
                if row.workload not in PROGRAMS and (not is_large or filled != row.fill):
                    filling = row._replace(workload=row.fill, protocol="vtp2")
                    for server in servers:
                        run_once(binary, server, filling, "50x64" if is_large else "8x4", 0)
                filled = row.fill
                # A baseline may have no hashes.
                able = servers[:2] if row.workload in ("session", "large hash") else servers
                shapes = [measure(binary, able, row, shape, options) for shape in options.shape]
                ratios[row] = table.add(row.name, shapes)
    scripts = [row for row in rows if row.workload in SCRIPTS]
    table.add_mean("scripts, geometric mean", [ratios[row] for row in scripts])
    table.add_mean("of these, on many keys", [ratios[row] for row in scripts if row.keys > 1])
    table.add_mean("of these, on one key", [ratios[row] for row in scripts if row.keys == 1])
    counted = [ratios[row] for row in rows if row.is_in_mean]
    table.add_mean("geometric mean, 64 bytes uncompressed", counted)


def compare_users(row: Row, options: argparse.Namespace) -> None:
    table = Table("tenant", "administrator", options)
    with workplace() as (directory, binary), ExitStack() as stack:
        setup = Setup(directory)
        users = setup.start_tenant(stack, "vaylix", options.programs, row.workload)
        if options.baseline:
            users += setup.start_tenant(stack, "old", options.baseline, row.workload)
        table.add(row.name, [measure(binary, users, row, each, options) for each in options.shape])


def compare_nodes(rows: list[Row], options: argparse.Namespace) -> None:
    table = Table("follower", "leader", options)
    with workplace() as (directory, binary), ExitStack() as stack:
        nodes = start_cluster(stack, directory / "vaylix", options.programs)
        if options.baseline:
            nodes += start_cluster(stack, directory / "old", options.baseline)
        for row in rows:
            table.add(
                row.name, [measure(binary, nodes, row, each, options) for each in options.shape]
            )


def main() -> None:
    options = read_options()
    if options.production:
        compare_in_production(options)
        return
    words = [word.lower() for word in options.only or [""]]
    offered = (*RESP_ROWS, TENANT_ROW, *FOLLOWER_ROWS) if options.resp else ROWS
    rows = [row for row in offered if any(word in row.name.lower() for word in words)]
    if not rows:
        sys.exit("no such row; there are: " + "; ".join(row.name for row in offered))
    if alone := [row for row in rows if row not in (TENANT_ROW, *FOLLOWER_ROWS)]:
        compare_servers(alone, options)
    if TENANT_ROW in rows:
        print()
        compare_users(TENANT_ROW, options)
    if in_cluster := [row for row in rows if row in FOLLOWER_ROWS]:
        print()
        compare_nodes(in_cluster, options)


if __name__ == "__main__":
    main()
