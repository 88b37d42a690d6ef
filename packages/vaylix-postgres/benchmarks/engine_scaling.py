"""Writes of one and of four servers on one database, and the delay of a prefix watch between two.

A relay adds latency before the database, so that two cores can show scaling. Each server shares its
users, and has 128 connections to its Redis port, each with one SET in flight. The keys exist, and
no two connections write the same one, except in the row with a hot key. Setups alternate, and each
figure is the median of the rounds. The delay of a watch counts from the OK of the write.

The same runs on an encrypted database, and with `--baseline` on the servers and tables of another
installation, from version 0.15 on. A ratio is followed by its range over the rounds.
"""

from __future__ import annotations

import argparse
import random
import resource
import selectors
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

from _databases import cockroach, delayed, is_isolated, new_database, postgres, url_of

from vaylix_client import blocking
from vaylix_server.testing import ServerProcess

DATABASES = {"postgres": postgres, "cockroach": cockroach}
ISOLATED = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && "$@"', "-")
PASSWORD = "Benchmark-Secret-1"
SERVERS = 4
SIZES = {"one server": 1, "four servers": SERVERS}
CONNECTIONS = 128
KEYS_PER_CONNECTION = 40
VALUE = b"v" * 64
HOT_SHARE = 0.05
PREFIX_KEYS = 1000
WATCHES = 30
OK = b"+OK\r\n"


def encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words)


def expect_ok(link: socket.socket) -> None:
    if (reply := link.recv(4096)) != OK:
        raise RuntimeError(f"the server answered {reply!r}")


def key_of(connection: int, number: int) -> bytes:
    return b"k/%d/%d" % (number, connection)


def fill(link: socket.socket, keys: list[bytes]) -> None:
    for first in range(0, len(keys), 250):
        link.sendall(
            encode(b"MSET", *(w for key in keys[first : first + 250] for w in (key, VALUE)))
        )
        expect_ok(link)


def writes_per_second(links: list[socket.socket], seconds: float, hot_share: float) -> float:
    def send(number: int) -> None:
        key = key_of(number, random.randrange(KEYS_PER_CONNECTION))
        links[number].sendall(encode(b"SET", b"hot" if random.random() < hot_share else key, VALUE))

    count, began = 0, time.monotonic()
    with selectors.DefaultSelector() as selector:
        for number, link in enumerate(links):
            selector.register(link, selectors.EVENT_READ, number)
            send(number)
        while selector.get_map():
            for ready, _ in selector.select():
                expect_ok(links[ready.data])
                if time.monotonic() < began + seconds:
                    count += 1
                    send(ready.data)
                else:
                    selector.unregister(ready.fileobj)
    return count / seconds


def watch_seconds(writer: socket.socket, other: ServerProcess) -> float:
    keys = [b"config/%d" % number for number in range(PREFIX_KEYS)]
    fill(writer, keys)
    delays = []
    with (
        ThreadPoolExecutor(1) as thread,
        blocking.connect("vaylix://vaylix:{}@{}:{}".format(PASSWORD, *other.address)) as client,
        closing(client.watch_prefix("config/")) as states,
    ):
        next(states)
        for key in keys[:WATCHES]:
            state = thread.submit(lambda: next(states))
            # At any phase of the polling.
            time.sleep(random.uniform(0.1, 0.4))
            fill(writer, [key])
            written = time.monotonic()
            state.result()
            delays.append(time.monotonic() - written)
    return median(delays)


def measure(name: str, options: argparse.Namespace, stack: ExitStack) -> None:
    port = stack.enter_context(DATABASES[name]())
    relay = stack.enter_context(delayed(port, options.latency_ms / 1000))
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))

    def start(database: str, python: str, key_file: Path | None = None) -> list[ServerProcess]:
        flags = (
            *new_database(port, database, key_file),
            *(f"--data-engine-url={url_of(relay, database)}", "--share-users"),
            *("--listen=resp=127.0.0.1:0", f"--password={PASSWORD}"),
            "--replication-ack-timeout-ms=60000",
        )
        wrapper = ("sh", "-c", 'shift && exec "$0" "$@"', python)
        return [
            stack.enter_context(
                ServerProcess(directory / f"{database}{n}", *flags, wrapper=wrapper)
            )
            for n in range(SERVERS)
        ]

    def connect(servers: list[ServerProcess]) -> list[socket.socket]:
        links = []
        for server in servers:
            for _ in range(CONNECTIONS):
                links.append(
                    stack.enter_context(socket.create_connection(server.address_of("resp")))
                )
                links[-1].sendall(encode(b"AUTH", b"vaylix", PASSWORD.encode()))
                expect_ok(links[-1])
        numbers = range(KEYS_PER_CONNECTION)
        fill(links[0], [key_of(each, n) for each in range(SERVERS * CONNECTIONS) for n in numbers])
        return links

    servers = start("measured", sys.executable)
    links = connect(servers)
    groups = {"": links}
    groups[", encrypted"] = connect(start("encrypted", sys.executable, directory / "engine.key"))
    ratios = [("four servers", "one server")]
    ratios += [(f"{size}, encrypted", size) for size in SIZES]
    if options.baseline:
        groups[", baseline"] = connect(start("baseline", f"{options.baseline}/python"))
        ratios += [(size, f"{size}, baseline") for size in SIZES]
    setups = {
        size + suffix: (group[: count * CONNECTIONS], 0.0)
        for size, count in SIZES.items()
        for suffix, group in groups.items()
    }
    setups["four servers, hot key"] = links, HOT_SHARE
    rounds = []
    for _ in range(options.rounds):
        # No setup always follows the same one, whose vacuum may still run.
        order = random.sample(list(setups.items()), len(setups))
        rounds.append(
            {row: writes_per_second(used, options.seconds, hot) for row, (used, hot) in order}
        )
    rates = {row: median(each[row] for each in rounds) for row in setups}
    for row, rate in rates.items():
        print(f"{name}: {row}: {rate:.0f} writes a second")
    for row, other in ratios:
        each = [found[row] / found[other] for found in rounds]
        spread = f"{min(each):.2f} to {max(each):.2f}"
        print(f"{name}: {row}, relative to {other}: {rates[row] / rates[other]:.2f} ({spread})")
    delay = watch_seconds(links[0], servers[1])
    print(
        f"{name}: a change among {PREFIX_KEYS} keys reaches a watcher in {delay:.3f} s", flush=True
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--database", choices=DATABASES, help="by default both")
    parser.add_argument("--baseline", metavar="BIN", help="the bin directory of an installation")
    parser.add_argument("--latency-ms", type=float, default=10)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    # The connections of three setups exceed the usual limit of 1024 descriptors.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for name in [options.database] if options.database else DATABASES:
        if name == "postgres" or is_isolated():
            with ExitStack() as stack:
                measure(name, options, stack)
        elif shutil.which("cockroach"):
            subprocess.run([*ISOLATED, sys.executable, *sys.argv, f"--database={name}"], check=True)
        else:
            print("cockroach: not installed; conda-forge has it as go-cockroach")


if __name__ == "__main__":
    main()
