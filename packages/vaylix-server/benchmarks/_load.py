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
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, AnyStr, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_server.testing import ClusterProcesses

HERE = Path(__file__).resolve().parent
OWN_PROGRAMS = Path(sys.executable).parent
KEYS = 10_000


class Figures(NamedTuple):
    """What one run of the load generator measured; times in microseconds."""

    rate: float
    p50_us: float
    p99_us: float
    max_us: float
    errors: int
    # Replies that say that there is no such key.
    misses: int = 0
    requests: int = 0
    first_error: str = ""
    # Of the server and its children for one request, if the target names its process.
    cpu_us: float = 0
    # For each request of a program, how often it got its usual reply.
    usual_replies: tuple[int, ...] = ()


class Target(NamedTuple):
    """Something that can be put under load: protocol, host, port, user, password.

    Connections are spread over several ports if `port` lists them, with commas.
    """

    protocol: str
    host: str
    port: str
    user: str
    password: str
    pid: int = 0
    # The other nodes of its cluster, whose CPU time counts, too.
    peer_pids: tuple[int, ...] = ()
    has_tls: bool = False
    database: int = 0


class Group(NamedTuple):
    """The ports and process ids of nodes, the leader first."""

    protocol: str
    nodes: list[tuple[int, int]]
    user: str = ""
    password: str = ""
    has_tls: bool = False

    def target(self, *, at_all_nodes: bool = False) -> Target:
        """Return the leader as a target, or all nodes with the followers first."""
        nodes = self.nodes[::-1] if at_all_nodes else self.nodes[:1]
        ports = ",".join(str(port) for port, _ in nodes)
        return Target(
            self.protocol, "127.0.0.1", ports, self.user, self.password, has_tls=self.has_tls
        )

    def cpu_seconds(self) -> tuple[float, float]:
        """Return the CPU time of the leader, and of both followers together."""
        leader, *followers = (cpu_seconds_of(pid) for _, pid in self.nodes)
        return leader, sum(followers)


def group_of(cluster: ClusterProcesses) -> Group:
    """Return the nodes of a Vaylix cluster, once it has a leader."""
    leader = cluster.wait_for_leader()
    nodes = [cluster.nodes[name] for name in sorted(cluster.nodes, key=leader.__ne__)]
    return Group("vtp2", [(node.address[1], node.pid) for node in nodes])


def cpu_seconds_of(pid: int) -> float:
    """Return the user and system time of a process."""
    # The clock of clock_getcpuclockid(3): the ticks of /proc are too coarse for short runs.
    return time.clock_gettime((~pid << 3) | 2)


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process."""
    pages = Path(f"/proc/{pid}/statm").read_text(encoding="utf-8").split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


@contextmanager
def workplace() -> Iterator[tuple[Path, Path]]:
    """Yield a directory and the load generator. Not below /tmp, which may be memory."""
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        yield Path(name), build_load_generator(Path(name))


@contextmanager
def running(started: tuple[subprocess.Popen[AnyStr], Target]) -> Iterator[Target]:
    """Yield the target with its process id, and kill the server in the end."""
    process, target = started
    with process:
        try:
            yield target._replace(pid=process.pid)
        finally:
            process.kill()


def build_load_generator(directory: Path) -> Path:
    """Compile kvload; ends the program when there is no compiler."""
    if shutil.which("gcc") is None:
        sys.exit("gcc is not installed: apt-get install -y gcc libssl-dev zlib1g-dev libzstd1")
    binary = directory / "kvload"
    libraries = ("-lz", "-l:libzstd.so.1", "-lssl", "-lcrypto")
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
    value_bytes: int = 64,
    lifetime_seconds: int = 3600,
    program_file: Path | None = None,
) -> Figures:
    """Run a workload in the shape (connections, depth), at `rate` if given."""
    connections, depth = shape
    whom = [target.protocol, target.host, target.port, target.user, target.password]
    what = [connections, depth, seconds, workload, value_bytes, keys, rate, lifetime_seconds]
    command = [str(binary), *whom, *map(str, what)]
    variables = os.environ | {
        "PROGRAMS": str(program_file or ""),
        "DATABASE": str(target.database),
        "HAS_TLS": str(int(target.has_tls)),
    }
    if target.pid:
        pids = [target.pid, *target.peer_pids, *_children_of(target.pid)]
        variables["SERVER_PIDS"] = " ".join(map(str, pids))
    finished = subprocess.run(command, env=variables, check=True, stdout=subprocess.PIPE, text=True)
    measured = json.loads(finished.stdout)
    return Figures(
        measured["operations_per_second"],
        measured["p50_us"],
        measured["p99_us"],
        measured["max_us"],
        measured["errors"],
        measured["misses"],
        measured["operations"],
        measured["first_error"],
        1e6 * measured["server_cpu_seconds"] / max(1, measured["operations"]),
        tuple(measured["usual_replies"]),
    )


def _children_of(pid: int) -> list[str]:
    try:
        return Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="utf-8").split()
    except FileNotFoundError:
        # Not every kernel has the file.
        return []


def add_installations(parser: argparse.ArgumentParser) -> None:
    """Add the options that name the environments to be measured."""
    parser.add_argument(
        "--programs",
        type=Path,
        default=OWN_PROGRAMS,
        metavar="BIN",
        help="the bin directory of the environment whose Vaylix is measured",
    )
    parser.add_argument(
        "--baseline", type=Path, metavar="BIN", help="that of another Vaylix, measured in turn"
    )


def wrapper_of(programs: Path) -> tuple[str, ...]:
    """Return a wrapper that replaces the interpreter, which is the first word of a command."""
    return "sh", "-c", 'shift; exec "$0" "$@"', str(programs / "python")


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


def start_server(
    directory: Path, *flags: str, programs: Path = OWN_PROGRAMS
) -> tuple[subprocess.Popen[str], Target]:
    """Start a server with its default durability and wait until it listens."""
    port = free_port()
    command = [str(programs / "python"), "-m", "vaylix_server", "--port", str(port)]
    process = subprocess.Popen(
        [*command, "--data-dir", str(directory / "data"), *flags], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    for line in process.stdout:
        if "listening on" in line and f":{port}" in line:
            return process, Target("vtp2", "127.0.0.1", str(port), "vaylix", "vaylix")
    sys.exit("the server did not start")


def find_redis() -> str:
    """Return the name of an installed Valkey or Redis; ends the program when there is none."""
    found = next(filter(shutil.which, ("valkey-server", "redis-server")), None)
    return found or sys.exit("neither valkey-server nor redis-server is installed")


def start_redis(
    directory: Path, program: str, *flags: str, identity: Path | None = None
) -> tuple[subprocess.Popen[bytes], Target]:
    """Start a Valkey or Redis that syncs every write; with a certificate and its key, for TLS."""
    directory.mkdir(parents=True, exist_ok=True)
    port = free_port()
    listening = ["--port", str(port)]
    if identity is not None:
        listening = ["--port", "0", "--tls-port", str(port), "--tls-auth-clients", "no"]
        listening += ["--tls-cert-file", str(identity), "--tls-key-file", str(identity)]
    process = subprocess.Popen(
        [program, *listening, *flags, "--bind", "127.0.0.1", "--dir", str(directory),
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
