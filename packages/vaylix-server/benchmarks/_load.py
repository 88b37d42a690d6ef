"""A server, the load generator and a durable Redis, for the benchmarks of this folder."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import socket
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
KEYS = 10_000


class Figures(NamedTuple):
    """What one run of the load generator measured; times in microseconds."""

    rate: float
    p50_us: float
    p99_us: float
    max_us: float
    errors: int


class Target(NamedTuple):
    """Something that can be put under load: protocol, host, port, user, password.

    Connections are spread over several ports if `port` lists them, with commas.
    """

    protocol: str
    host: str
    port: str
    user: str
    password: str


class Group(NamedTuple):
    """The ports and process ids of nodes, the leader first."""

    protocol: str
    nodes: list[tuple[int, int]]

    def target(self, count: int) -> Target:
        """Return the first nodes as a target."""
        ports = ",".join(str(port) for port, _ in self.nodes[:count])
        return Target(self.protocol, "127.0.0.1", ports, "", "")

    def cpu_seconds(self) -> tuple[float, float]:
        """Return the CPU time of the leader, and of both followers together."""
        leader, *followers = (cpu_seconds_of(pid) for _, pid in self.nodes)
        return leader, sum(followers)


def cpu_seconds_of(pid: int) -> float:
    """Return the user and system time of a process."""
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def build_load_generator(directory: Path) -> Path:
    """Compile kvload; ends the program when there is no compiler."""
    if shutil.which("gcc") is None:
        sys.exit("gcc is not installed: apt-get install -y gcc libssl-dev zlib1g-dev")
    binary = directory / "kvload"
    libraries = ("-lz", "-lssl", "-lcrypto")
    subprocess.run(["gcc", "-O2", "-o", binary, HERE / "kvload.c", *libraries], check=True)
    return binary


def put_load(
    binary: Path,
    target: Target,
    shape: tuple[int, int],
    workload: str,
    *,
    keys: int,
    seconds: float,
    rate: int = 0,
) -> Figures:
    """Run a workload in the shape (connections, depth) with 64-byte values, at `rate` if given."""
    connections, depth = shape
    whom = [target.protocol, target.host, target.port, target.user, target.password]
    what = [str(connections), str(depth), str(seconds), workload, "64", str(keys), str(rate)]
    command = [str(binary), *whom, *what]
    finished = subprocess.run(command, check=True, capture_output=True, text=True)
    measured = json.loads(finished.stdout)
    return Figures(
        measured["operations_per_second"],
        measured["p50_us"],
        measured["p99_us"],
        measured["max_us"],
        measured["errors"],
    )


def read_options(
    description: str | None, seconds: float = 1, **flags: str | int
) -> argparse.Namespace:
    """Read `--rounds`, `--seconds` and `flags`: the help of a switch, the default of a number."""
    parser = argparse.ArgumentParser(description=description)
    for flag, given in flags.items():
        if isinstance(given, int):
            parser.add_argument(f"--{flag}", type=int, default=given)
        else:
            parser.add_argument(f"--{flag}", action="store_true", help=given)
    # Many short rounds: the speed of a shared machine changes within seconds.
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=seconds)
    return parser.parse_args()


def compare(
    binary: Path,
    targets: dict[str, Target],
    shapes: tuple[tuple[int, int], ...],
    options: argparse.Namespace,
    workloads: tuple[str, ...] = ("get", "set", "mixed"),
) -> None:
    """Put two targets under load in turn, and print the first beside the second."""
    first, second = targets
    print(f"| shape | op | {first}/s | {second}/s | ratio | p99 ms | {second} p99 ms | errors |")
    print("| --- | --- | --- | --- | --- | --- | --- | --- |")
    for shape in shapes:
        for workload in workloads:
            runs: tuple[list[Figures], list[Figures]] = ([], [])
            for _ in range(options.rounds):
                for target, figures in zip(targets.values(), runs, strict=True):
                    seconds = options.seconds
                    figures.append(
                        put_load(binary, target, shape, workload, keys=KEYS, seconds=seconds)
                    )
            print(_row(shape, workload, *runs), flush=True)


def _row(shape: tuple[int, int], workload: str, ours: list[Figures], theirs: list[Figures]) -> str:
    rates = [statistics.median(run.rate for run in runs) for runs in (ours, theirs)]
    p99 = [statistics.median(run.p99_us for run in runs) / 1000 for runs in (ours, theirs)]
    return (
        f"| {shape[0]}x{shape[1]} | {workload.upper()} | {rates[0]:.0f} | {rates[1]:.0f} "
        f"| {rates[0] / rates[1]:.2f} | {p99[0]:.2f} | {p99[1]:.2f} "
        f"| {sum(run.errors for run in ours)} |"
    )


def start_server(directory: Path, *flags: str) -> tuple[subprocess.Popen[str], Target]:
    """Start a server with its default durability and wait until it listens."""
    port = free_port()
    command = [sys.executable, "-m", "vaylix_server", "--port", str(port)]
    process = subprocess.Popen(
        [*command, "--data-dir", str(directory / "data"), *flags], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    for line in process.stdout:
        if "listening on" in line:
            return process, Target("vtp2", "127.0.0.1", str(port), "vaylix", "vaylix")
    sys.exit("the server did not start")


def start_redis(directory: Path) -> tuple[subprocess.Popen[bytes], Target]:
    """Start a Redis that syncs every write, in the same directory, so on the same disk."""
    if shutil.which("redis-server") is None:
        sys.exit("redis-server is not installed: apt-get install -y redis-server")
    port = free_port()
    process = subprocess.Popen(
        ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", str(directory),
         "--save", "", "--appendonly", "yes", "--appendfsync", "always", "--loglevel", "warning"],
        stdout=subprocess.DEVNULL,
    )  # fmt: skip
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return process, Target("resp", "127.0.0.1", str(port), "", "")
        time.sleep(0.05)
    sys.exit("redis did not start")


def free_port() -> int:
    """Return a port that nobody listens on."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
