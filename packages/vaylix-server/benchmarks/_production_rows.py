"""The table of `beside_redis.py --production`.

Each figure is a cost. Times of requests are the server's CPU time, of all threads and children.
A ratio is the rival's cost over that of Vaylix, so above 1 Vaylix is better.
"""

from __future__ import annotations

import os
import statistics
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from _crowd import CLIENTS, connection_kib, p99_ms_during_handshakes
from _load import cpu_seconds_of, put_load, workplace
from _production import Setup

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable

    from _load import Figures, Target

# Their compressed replies exceed the 16 MiB that the server keeps.
UNCACHED_KEYS = 40_000


class Comparison:
    """New servers: Vaylix, its rival, and perhaps the baseline. Each public method prints rows."""

    def __init__(self, stack: ExitStack, options: argparse.Namespace) -> None:
        directory, self._binary = stack.enter_context(workplace())
        self._options, self._setup = options, Setup(directory)
        ports = [
            self._setup.start_vaylix(stack, "vaylix", options.programs),
            (self._setup.start_redis(stack, options.redis),) * 2,
        ]
        if options.baseline:
            ports.append(self._setup.start_vaylix(stack, "baseline", options.baseline))
        self._redis_ports = [resp for _, resp in ports]
        self._servers = self._redis_ports if options.resp else [own for own, _ in ports]

    def requests(self) -> None:
        self._fill(1000, 64)
        for shape in self._options.shape:
            rows = [self._requests(name, shape, name.lower(), 1000, 64) for name in ("GET", "SET")]
            means = [statistics.geometric_mean(each) for each in zip(*rows, strict=True)]
            _print_row(f"GET and SET, mean, {shape}, µs", means)

    def logins(self) -> None:
        self._fill(1, 64)
        costs = self._medians(lambda each: self._load(each, "1x1", "visit", 1, 64).cpu_us)
        _print_row("connect, log in, GET, µs", costs)

    def uploads(self) -> None:
        self._fill(100, 65_536)
        costs = []
        for server in self._servers:
            before = _settled_cpu_seconds(server)
            runs = range(self._options.rounds)
            count = sum(self._load(server, "50x1", "set", 100, 65_536).requests for _ in runs)
            costs.append(1e6 * (_settled_cpu_seconds(server) - before) / count)
        _print_row("SET of 64 KiB, with its upload, µs", costs)

    def memory(self) -> None:
        self._fill(1, 65_536)
        costs = [connection_kib(each, self._setup.context) for each in self._redis_ports]
        _print_row("a connection after a GET of 64 KiB, KiB", costs)

    def handshakes(self) -> None:
        self._fill(1, 64)
        costs = self._medians(
            lambda each: p99_ms_during_handshakes(each, self._setup.context), self._redis_ports
        )
        _print_row(f"p99 of another client during {CLIENTS} handshakes, ms", costs)

    def compression(self) -> None:
        self._fill(UNCACHED_KEYS, 1024)
        for server in self._servers:
            _settled_cpu_seconds(server)
        self._requests("GET 1 KiB", "50x16", "get", UNCACHED_KEYS, 1024)
        self._servers = [
            each._replace(protocol=each.protocol.replace("vtp2", "vtp2z")) for each in self._servers
        ]
        if not self._options.resp:
            self._requests("GET 1 KiB, zstd, uncached", "50x16", "get", UNCACHED_KEYS, 1024)

    def _fill(self, keys: int, size: int) -> None:
        for server in self._servers:
            self._load(server, "8x16" if keys > 1000 else "1x1", "fill", keys, size)

    def _requests(self, name: str, shape: str, workload: str, keys: int, size: int) -> list[float]:
        costs = self._medians(lambda each: self._load(each, shape, workload, keys, size).cpu_us)
        _print_row(f"{name}, {shape}, µs", costs)
        if workload == "set":
            # The next row must not pay for the uploads of this one.
            for server in self._servers:
                _settled_cpu_seconds(server)
        return costs

    def _medians(
        self, measure: Callable[[Target], float], servers: list[Target] | None = None
    ) -> list[float]:
        self._setup.scrape()
        rounds = [[*map(measure, servers or self._servers)] for _ in range(self._options.rounds)]
        return [statistics.median(each) for each in zip(*rounds, strict=True)]

    def _load(self, server: Target, shape: str, workload: str, keys: int, size: int) -> Figures:
        connections, depth = map(int, shape.split("x"))
        run = put_load(
            self._binary,
            server,
            (connections, depth),
            workload,
            keys=keys,
            seconds=self._options.seconds,
            value_bytes=size,
        )
        if run.errors or run.misses:
            sys.exit(f"{workload}, {server.protocol}: {run}")
        return run


def _settled_cpu_seconds(server: Target) -> float:
    """Wait for what writes leave behind: uploads, snapshots, rewrites. Return the CPU time."""
    process, earlier = Path(f"/proc/{server.pid}"), -1.0
    while True:
        fields = (process / "stat").read_text(encoding="utf-8").rpartition(")")[2].split()
        of_ended_children = (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
        used = cpu_seconds_of(server.pid) + of_ended_children
        if used - earlier < 0.008 and not _has_child(server.pid):
            return used
        earlier = used
        time.sleep(0.25)


def _has_child(pid: int) -> bool:
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            if path.read_bytes().rpartition(b")")[2].split()[1] == b"%d" % pid:
                return True
        except OSError:
            # The process has ended.
            continue
    return False


def _print_row(name: str, costs: list[float]) -> None:
    ours, theirs, *baselines = costs
    figures = [ours, theirs, theirs / ours]
    for baseline in baselines:
        figures += [baseline, theirs / baseline, baseline / ours]
    print(f"| {name} | " + " | ".join(f"{each:.2f}" for each in figures) + " |", flush=True)


def compare_in_production(options: argparse.Namespace) -> None:
    """Print the parts that `--only` names, or all, each with new servers."""
    parts = ("requests", "logins", "uploads", "memory", "handshakes", "compression")
    if not set(options.only or ()) <= set(parts):
        sys.exit("no such part; there are: " + ", ".join(parts))
    titles = ["cost", "Vaylix", Path(options.redis).name.removesuffix("-server").title(), "ratio"]
    titles += ["baseline", "baseline ratio", "of baseline"] * bool(options.baseline)
    print(f"| {' | '.join(titles)} |\n| --- {'| ---: ' * (len(titles) - 1)}|")
    for part in options.only or parts:
        with ExitStack() as stack:
            getattr(Comparison(stack, options), part)()
