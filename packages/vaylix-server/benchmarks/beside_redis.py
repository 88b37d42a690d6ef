"""What applications send, beside a Valkey or Redis with `appendfsync always`, compared by ratio.

Everything is at its default: writes synced, encryption, authentication and metrics on. Rounds are
interleaved and their medians compared; on a shared machine only the ratio means something. 50x16 is
50 connections with 16 steps in flight on each. kvload_requests.h defines the workloads.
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
    find_redis,
    free_port,
    put_load,
    running,
    start_redis,
    start_server,
    workplace,
)

MILLION = 1_000_000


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
        return self.value_bytes == 64 and self.protocol == "vtp2" and not self.is_evaluated

    @property
    def is_evaluated(self) -> bool:
        return self.workload in ("script", "append")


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
    Row("SET 1 KiB, zstd", "set", value_bytes=1024, protocol="vtp2z"),
    Row("GET 64 KiB", "get", value_bytes=65536, keys=100),
    Row("GET 64 KiB, zstd", "get", value_bytes=65536, keys=100, protocol="vtp2z"),
    Row("SET 64 KiB", "set", value_bytes=65536, keys=100),
    Row("GET, million keys", "get", keys=MILLION),
    Row("SET, million keys", "set", keys=MILLION),
    Row("SET EX, million keys", "setex", "fillex", keys=MILLION),
    Row("everyday mix, million keys", "everyday", "fillex", keys=MILLION),
)
RESP_ROWS = (
    *(row for row in ROWS if row.name in ("GET", "SET", "SET EX", "INCR")),
    *(row for row in ROWS if row.workload in ("mget", "mset")),
    Row("script on one key", "script", keys=1),
    Row("APPEND", "append"),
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
    options = parser.parse_args()
    options.shape = options.shape or ["50x1", "50x16"]
    options.redis = options.redis or find_redis()
    return options


def start_both(stack: ExitStack, directory: Path, options: argparse.Namespace) -> list[Target]:
    port = free_port()
    flags = ("--listen", f"resp=127.0.0.1:{port}") if options.resp else ()
    ours = stack.enter_context(running(start_server(directory / "vaylix", *flags)))
    if options.resp:
        ours = ours._replace(protocol="resp", port=str(port))
    theirs = stack.enter_context(running(start_redis(directory / "redis", options.redis)))
    return [ours, theirs]


def run_once(binary: Path, target: Target, row: Row, shape: str, seconds: float) -> Result:
    if target.protocol == "vtp2":
        target = target._replace(protocol=row.protocol)
    connections, depth = map(int, shape.split("x"))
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


def relative_to_incr(binary: Path, ours: Target, row: Row, options: argparse.Namespace) -> float:
    """Return the rate of pipelines of 100 on one connection, relative to those of INCR."""
    rows = (row, row._replace(workload="incr"))
    own, incr = [measure(binary, [ours], each, "1x100", options)[0].rate for each in rows]
    return own / incr


def print_row(*cells: str) -> None:
    print("| " + " | ".join(cells) + " |", flush=True)


def main() -> None:
    options = read_options()
    words = [word.lower() for word in options.only or [""]]
    offered = RESP_ROWS if options.resp else ROWS
    rows = [row for row in offered if any(word in row.name.lower() for word in words)]
    if not rows:
        sys.exit("no such row; there are: " + "; ".join(row.name for row in offered))
    rival = Path(options.redis).name.removesuffix("-server").title()
    columns = ["Vaylix/s", f"{rival}/s", "ratio"] + ["µs", f"{rival} µs"] * options.cpu
    titles = [f"{shape} {column}" for shape in options.shape for column in columns]
    print_row("workload", *titles)
    print_row("---", *["---:"] * len(titles))
    ratios: dict[str, list[float]] = {shape: [] for shape in options.shape}
    # A million keys get new servers, for which no snapshot is due because of the rows before.
    for is_large in sorted({row.keys == MILLION for row in rows}):
        with workplace() as (directory, binary), ExitStack() as stack:
            servers, filled = start_both(stack, directory, options), ""
            for row in (row for row in rows if (row.keys == MILLION) == is_large):
                if not is_large or filled != row.fill:
                    filling = row._replace(workload=row.fill, protocol="vtp2")
                    for server in servers:
                        run_once(binary, server, filling, "50x64" if is_large else "8x4", 0)
                filled, cells = row.fill, []
                for shape in options.shape:
                    ours, theirs = measure(binary, servers, row, shape, options)
                    ratio = ours.rate / theirs.rate
                    cells += [f"{each.rate:,.0f}".replace(",", " ") for each in (ours, theirs)]
                    cells.append(f"{ratio:.2f}")
                    cells += [f"{each.cpu_us:.2f}" for each in (ours, theirs)] * options.cpu
                    ratios[shape] += [ratio] * row.is_in_mean
                print_row(row.name, *cells)
                if row.workload == "append":
                    share = relative_to_incr(binary, servers[0], row, options)
                    print_row("100 APPEND in a pipeline, relative to 100 INCR", f"{share:.2f}")
    if all(ratios.values()):
        means = [
            f"**{statistics.geometric_mean(found):.2f}**" if column == "ratio" else ""
            for found in ratios.values()
            for column in columns
        ]
        print_row("geometric mean, 64 bytes uncompressed", *means)


if __name__ == "__main__":
    main()
