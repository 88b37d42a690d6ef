"""Elapsed time of the shell and the blocking client, beside valkey-cli and redis-py.

    python packages/vaylix-client/benchmarks/everyday_tasks.py [--keys 200000] [--rounds 5]

Both servers sync each write. It needs `valkey-server` and `valkey-cli`. Install hiredis, which
makes redis-py faster. Each figure is the median of the rounds, in which the two sides alternate.
"""

import argparse
import json
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import redis

from vaylix_client import blocking
from vaylix_server.testing import ServerProcess, free_ports

Task = Callable[[], object]
# By the name of a task: how Vaylix does it, and how the peer does it.
Tasks = dict[str, tuple[Task, Task]]


@contextmanager
def valkey(directory: str) -> Iterator[int]:
    port = free_ports(1)[0]
    command = ["valkey-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", "always", "--logfile", ""]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE) as process:
        try:
            assert any(b"Ready to accept" in line for line in process.stdout or ())
            yield port
        finally:
            process.kill()


def program(*words: str, lines: str = "") -> Task:
    return partial(subprocess.run, words, input=lines.encode(), capture_output=True, check=True)


def repeated(count: int, task: Task) -> Task:
    return lambda: [task() for _ in range(count)]


def shell_tasks(url: str, port: int, data: dict[str, str], clears: tuple[Task, Task]) -> Tasks:
    ours = partial(program, str(Path(sys.executable).with_name("vaylix-client")), "--url", url)
    peer = partial(program, "valkey-cli", "-p", str(port))
    keys = list(data)
    gets = "".join(f"get {key}\n" for key in keys[:10_000])
    entries = "".join(json.dumps({"key": key, "value": data[key]}) + "\n" for key in keys)
    sets = "".join(f"SET {key} {data[key]}\r\n" for key in keys)
    scan = ("--scan", "--count", "1000", "--pattern")
    own_import, peer_import = ours("import", "-", lines=entries), peer("--pipe", lines=sets)
    # The import comes first, since it stores the keys of the other tasks.
    return {
        "import": (lambda: (clears[0](), own_import()), lambda: (clears[1](), peer_import())),
        "one get": (ours("get", keys[0]), peer("get", keys[0])),
        "10 000 piped gets": (ours(lines=gets), peer(lines=gets)),
        "all keys": (ours("keys", "*"), peer(*scan, "*")),
        "the keys of one tenant": (ours("keys", "tenant:7:*"), peer(*scan, "tenant:7:*")),
        "a dump": (ours("backup", "to", "all.json"), peer("save")),
    }


def client_tasks(url: str, port: int, ours: blocking.Client, peer: redis.Redis) -> Tasks:
    keys, large = ours.scan_page(count=200).keys, random.Random(0).randbytes(128 * 1024)

    def fill(batch: blocking.Pipeline | blocking.Transaction, count: int) -> None:
        with batch:
            for number in range(count):
                batch.set(f"batch:{number}", number)

    def fill_peer(count: int, *, transaction: bool) -> None:
        batch = peer.pipeline(transaction=transaction)
        for number in range(count):
            batch.set(f"batch:{number}", number)
        batch.execute()

    def visit(connect: Callable[[], blocking.Client | redis.Redis]) -> None:
        with connect() as client:
            client.get(keys[0])

    once: dict[str, tuple[int, Task, Task]] = {
        "gets": (5000, lambda: ours.get(keys[0]), lambda: peer.get(keys[0])),
        "mgets of 200": (200, lambda: ours.mget(*keys), lambda: peer.mget(keys)),
        "pipelines of 1 000 sets": (
            10,
            lambda: fill(ours.pipeline(), 1000),
            partial(fill_peer, 1000, transaction=False),
        ),
        "transactions of 2 sets": (
            500,
            lambda: fill(ours.transaction(), 2),
            partial(fill_peer, 2, transaction=True),
        ),
        "scan, default page": (1, lambda: list(ours.scan()), lambda: list(peer.scan_iter())),
        "scan, pages of 1 000": (
            1,
            lambda: list(ours.scan(count=1000)),
            lambda: list(peer.scan_iter(count=1000)),
        ),
        "connections with a get": (
            200,
            partial(visit, partial(blocking.connect, url)),
            partial(visit, partial(redis.Redis, "127.0.0.1", port)),
        ),
        "sets of 128 KiB": (200, lambda: ours.set("big", large), lambda: peer.set("big", large)),
        "gets of 128 KiB": (200, lambda: ours.get("big"), lambda: peer.get("big")),
    }
    return {
        f"{count} {name}": (repeated(count, own), repeated(count, other))
        for name, (count, own, other) in once.items()
    }


def milliseconds(task: Task) -> float:
    began = time.perf_counter()
    task()
    return (time.perf_counter() - began) * 1000


def report(title: str, tasks: Tasks, rounds: int) -> None:
    print(f"\n| {title} | Vaylix, ms | peer, ms | ratio |")
    for name, pair in tasks.items():
        times = [[milliseconds(task) for task in pair] for _ in range(rounds)]
        own, other = map(statistics.median, zip(*times, strict=True))
        print(f"| {name} | {own:.0f} | {other:.0f} | {other / own:.2f} |", flush=True)


def main(key_count: int, rounds: int) -> None:
    generator = random.Random(0)
    data = {f"tenant:{n % 500}:{n}": generator.randbytes(50).hex() for n in range(key_count)}
    print("redis-py", redis.__version__, "with" if find_spec("hiredis") else "without", "hiredis")
    with (
        tempfile.TemporaryDirectory() as directory,
        ServerProcess(Path(directory, "data")) as server,
        valkey(directory) as port,
    ):
        url = f"vaylix://127.0.0.1:{server.address[1]}"
        with blocking.connect(url) as ours, redis.Redis("127.0.0.1", port) as peer:
            report("shell", shell_tasks(url, port, data, (ours.clear, peer.flushall)), rounds)
            report("client", client_tasks(url, port, ours, peer), rounds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    main(options.keys, options.rounds)
