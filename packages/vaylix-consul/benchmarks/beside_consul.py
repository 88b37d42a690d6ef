"""PUTs, GETs and blocking queries on three nodes, beside a Consul of three nodes, in turn.

Both sync each write on a majority before they answer it, both confirm each read with a majority,
and neither asks for a token. All six nodes share machine and disk. wrk sends the load to the
leader, or to a follower in the rows that say so. The delay of a blocking query counts from the
moment when the write is sent, so it includes the commit. In `watch-prefix`, 300 clients watch a
prefix of 2000 keys; its rate is their number, divided by the delay of the last answer.

The program moves into a network namespace with only loopback, so Consul reaches no other host.
"""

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
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from vaylix_server.testing import ClusterProcesses, free_ports

if TYPE_CHECKING:
    from collections.abc import Iterator

DEFAULT_ROWS = ("put-64", "get-64", "watch", "watch-follower", "watch-prefix")
ROWS = (*DEFAULT_ROWS, "put-1", "get-1", "put-64-follower", "get-64-follower")
FLAGS = ("--disable-auth", "--listen=consul=127.0.0.1:0")
ISOLATED = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && "$@"', "-")
KEYS = 1000
TRANSACTION_KEYS = 50
VALUE_BYTES = 64
WATCHES = 40
PREFIX_KEYS = 2000
PREFIX_WATCHERS = 300
# No reply says that a query has begun to block, and Consul first lists the prefix for each.
PREFIX_SETTLE_SECONDS = 3
TIMEOUT_SECONDS = 60


class Ports(NamedTuple):
    leader: int
    follower: int


class Run(NamedTuple):
    """One load on one cluster. Blocking queries of one client have no rate."""

    rate: float
    median_ms: float
    p99_ms: float
    errors: int


def connect(port: int) -> closing[HTTPConnection]:
    return closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS))


@contextmanager
def start_consul(directory: Path) -> Iterator[Ports]:
    """Run three servers with the timing that Consul recommends for production."""
    numbers = iter(free_ports(9))
    nodes = [{name: next(numbers) for name in ("http", "server", "serf_lan")} for _ in range(3)]
    with ExitStack() as stack:
        for number, ports in enumerate(nodes):
            home = directory / f"c{number}"
            settings = {
                "server": True,
                "bootstrap_expect": len(nodes),
                "node_name": home.name,
                "data_dir": str(home),
                "bind_addr": "127.0.0.1",
                "ports": ports | {"dns": -1, "serf_wan": -1},
                "retry_join": [f"127.0.0.1:{nodes[0]['serf_lan']}"],
                "retry_interval": "1s",
                "performance": {"raft_multiplier": 1},
                "limits": {"http_max_conns_per_client": 2 * PREFIX_WATCHERS},
                "disable_update_check": True,
            }
            home.with_suffix(".json").write_text(json.dumps(settings))
            process = subprocess.Popen(
                ["consul", "agent", f"-config-file={home}.json"],
                env={"PATH": os.environ["PATH"], "CHECKPOINT_DISABLE": "1"},
                stdout=subprocess.DEVNULL,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
        yield find_leader([ports["http"] for ports in nodes])


def find_leader(ports: list[int]) -> Ports:
    """Wait until all servers of Consul vote; raises TimeoutError."""
    end = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < end:
        with suppress(OSError, ValueError), connect(ports[0]) as client:
            client.request("GET", "/v1/operator/raft/configuration")
            servers = json.load(client.getresponse())["Servers"]
            leads = {each["Node"]: each["Leader"] for each in servers if each["Voter"]}
            if len(leads) == len(ports):
                number = [leads[name] for name in sorted(leads)].index(True)
                return Ports(ports[number], ports[number - 1])
        time.sleep(0.1)
    raise TimeoutError(f"Consul has no leader within {TIMEOUT_SECONDS} s")


@contextmanager
def start_vaylix(directory: Path, programs: Path) -> Iterator[Ports]:
    # The wrapper replaces the interpreter, which is the first word of the command.
    wrapper = ("sh", "-c", 'shift; exec "$0" "$@"', str(programs / "python"))
    with ClusterProcesses(directory, *FLAGS, wrapper=wrapper) as cluster:
        names = sorted(cluster.nodes, key=cluster.wait_for_leader().__ne__)
        for name in names[1:]:
            cluster.wait_until_current(name)
        yield Ports(*(cluster.nodes[name].address_of("consul")[1] for name in names[:2]))


def fill(port: int, prefix: str, count: int) -> None:
    fields = {"Verb": "set", "Value": b64encode(bytes(VALUE_BYTES)).decode()}
    writes = [{"KV": {"Key": f"{prefix}{number + 1}", **fields}} for number in range(count)]
    with connect(port) as client:
        for start in range(0, count, TRANSACTION_KEYS):
            client.request("PUT", "/v1/txn", json.dumps(writes[start : start + TRANSACTION_KEYS]))
            answer = client.getresponse()
            body = answer.read()
            assert answer.status == 200, body


def put_load(port: int, method: str, clients: int, seconds: int) -> Run:
    command = [
        *("wrk", "--threads=1", f"--connections={clients}", f"--duration={seconds}"),
        *(f"--script={Path(__file__).with_name('load.lua')}", f"http://127.0.0.1:{port}"),
        *("--", method, str(KEYS), str(VALUE_BYTES)),
    ]
    return Run(*json.loads(subprocess.check_output(command).splitlines()[-1]))


def time_watches(port: int) -> Run:
    key, delays, errors = "/v1/kv/key/1", [], 0
    with connect(port) as writer, connect(port) as watcher:
        watcher.request("GET", f"{key}?consistent")
        answer = watcher.getresponse()
        answer.read()
        for _ in range(WATCHES):
            index, value = answer.getheader("X-Consul-Index", ""), os.urandom(VALUE_BYTES)
            watcher.request("GET", f"{key}?consistent&raw&wait=5s&index={index}")
            # No reply says that a query has begun to block.
            time.sleep(0.01)
            begin = time.perf_counter()
            writer.request("PUT", key, value)
            answer = watcher.getresponse()
            errors += answer.read() != value
            delays.append(1000 * (time.perf_counter() - begin))
            errors += writer.getresponse().read().strip() != b"true"
    p99 = statistics.quantiles(delays, n=100, method="inclusive")[-1]
    return Run(0, statistics.median(delays), p99, errors)


def time_prefix_watchers(port: int) -> Run:
    listing, value = "/v1/kv/config/?recurse&consistent", os.urandom(VALUE_BYTES)

    begin = time.perf_counter()

    def receive(watcher: HTTPConnection) -> tuple[float, bool]:
        body = watcher.getresponse().read()
        # The changed key is the first one.
        return 1000 * (time.perf_counter() - begin), b64encode(value) in body[:1000]

    with ExitStack() as stack, ThreadPoolExecutor(PREFIX_WATCHERS) as pool:
        writer, *watchers = [stack.enter_context(connect(port)) for _ in range(1 + PREFIX_WATCHERS)]
        writer.request("GET", listing)
        answer = writer.getresponse()
        answer.read()
        for watcher in watchers:
            watcher.request("GET", f"{listing}&index={answer.getheader('X-Consul-Index')}")
        outcomes = pool.map(receive, watchers)
        time.sleep(PREFIX_SETTLE_SECONDS)
        begin = time.perf_counter()
        writer.request("PUT", "/v1/kv/config/1", value)
        writer.getresponse().read()
        delays, are_right = zip(*outcomes, strict=True)
    p99 = statistics.quantiles(delays, n=100, method="inclusive")[-1]
    rate = 1000 * len(delays) / max(delays)
    return Run(rate, statistics.median(delays), p99, are_right.count(False))


def measure(ports: Ports, row: str, seconds: int) -> Run:
    workload, *details = row.split("-")
    port = ports.follower if "follower" in details else ports.leader
    if workload == "watch":
        return time_prefix_watchers(port) if "prefix" in details else time_watches(port)
    return put_load(port, workload.upper(), int(details[0]), seconds)


def format_row(row: str, pairs: list[tuple[Run, Run]]) -> str:
    """Return the medians of the rounds; the ratio is the median of each round's own."""
    sides = list(zip(*pairs, strict=True))
    ours, theirs = (Run(*map(statistics.median, zip(*runs, strict=True))) for runs in sides)
    rates = ["–"] * 4
    if ratios := [vaylix.rate / consul.rate for vaylix, consul in pairs if consul.rate]:
        rates = [
            *(f"{ours.rate:.0f}", f"{theirs.rate:.0f}", f"{statistics.median(ratios):.2f}"),
            f"{min(ratios):.2f} to {max(ratios):.2f}",
        ]
    times = [f"{ms:.2f}" for ms in (ours.median_ms, theirs.median_ms, ours.p99_ms, theirs.p99_ms)]
    errors = [str(sum(run.errors for run in runs)) for runs in sides]
    return f"| {' | '.join((row, *rates, *times, *errors))} |"


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=DEFAULT_ROWS)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3, help="of each run")
    parser.add_argument(
        "--programs",
        type=Path,
        default=Path(sys.executable).parent,
        help="the bin directory of the environment whose Vaylix is measured",
    )
    return parser.parse_args()


def main() -> None:
    options = read_options()
    if not all(map(shutil.which, ("consul", "wrk", "ip"))):
        print("skipped, since it needs consul (conda-forge) and: apt-get install -y wrk iproute2")
        return
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        if os.environ.get("BENCHMARK_IS_ISOLATED"):
            sys.exit("a new network namespace has more interfaces than loopback on this machine")
        command = [*ISOLATED, sys.executable, *sys.argv]
        os.execvpe(command[0], command, os.environ | {"BENCHMARK_IS_ISOLATED": "1"})
    with (
        # Not below /tmp, which may be memory.
        tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as directory,
        start_vaylix(Path(directory), options.programs) as vaylix,
        start_consul(Path(directory)) as consul,
    ):
        for ports in (vaylix, consul):
            fill(ports.leader, "key/", KEYS)
            fill(ports.leader, "config/", PREFIX_KEYS)
        print(
            "| load | Vaylix/s | Consul/s | ratio | range | median ms | Consul median ms "
            "| p99 ms | Consul p99 ms | errors | Consul errors |\n" + "| --- " * 11 + "|"
        )
        for row in options.rows:
            pairs = [
                (measure(vaylix, row, options.seconds), measure(consul, row, options.seconds))
                for _ in range(options.rounds)
            ]
            print(format_row(row, pairs), flush=True)


if __name__ == "__main__":
    main()
