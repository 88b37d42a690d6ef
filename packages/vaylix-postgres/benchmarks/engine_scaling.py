"""Writes of one and of four servers on one database, and the delay of a prefix watch between two.

A relay adds latency before the database, so that two cores can show scaling. Each server shares its
users, and has 128 connections to its Redis port, each with one SET in flight. The keys exist, and
no two connections write the same one, except in the row with a hot key. Setups take turns, and each
figure is the median of the rounds. The delay of a watch counts from the OK of the write.

`--baseline` adds one server of another installation, with its own tables and users.
"""

from __future__ import annotations

import argparse
import random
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

from _databases import cockroach, delayed, execute, is_isolated, postgres, url_of

from vaylix_client import blocking
from vaylix_server.testing import ServerProcess

DATABASES = {"postgres": postgres, "cockroach": cockroach}
ISOLATED = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && "$@"', "-")
PASSWORD = "Benchmark-Secret-1"
SERVERS = 4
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

    def start(database: str, python: str, *flags: str) -> ServerProcess:
        server = ServerProcess(
            Path(stack.enter_context(tempfile.TemporaryDirectory())),
            *("--data-engine=postgres", f"--data-engine-url={url_of(relay, database)}"),
            *("--listen=resp=127.0.0.1:0", f"--password={PASSWORD}"),
            *("--replication-ack-timeout-ms=60000", *flags),
            wrapper=("sh", "-c", 'shift && exec "$0" "$@"', python),
        )
        return stack.enter_context(server)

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

    execute(port, "CREATE DATABASE measured")
    servers = [start("measured", sys.executable, "--share-users") for _ in range(SERVERS)]
    links = connect(servers)
    setups = {
        "one server": (links[:CONNECTIONS], 0.0),
        "four servers": (links, 0.0),
        "four servers, hot key": (links, HOT_SHARE),
    }
    if options.baseline:
        execute(port, "CREATE DATABASE baseline")
        setups["baseline"] = connect([start("baseline", f"{options.baseline}/python")]), 0.0
    rounds = [
        {row: writes_per_second(used, options.seconds, hot) for row, (used, hot) in setups.items()}
        for _ in range(options.rounds)
    ]
    rates = {row: median(each[row] for each in rounds) for row in setups}
    for row, rate in rates.items():
        print(f"{name}: {row}: {rate:.0f} writes a second")
    print(
        f"{name}: four servers relative to one: {rates['four servers'] / rates['one server']:.2f}"
    )
    if options.baseline:
        print(
            f"{name}: one relative to the baseline: {rates['one server'] / rates['baseline']:.2f}"
        )
    delay = watch_seconds(links[0], servers[1])
    print(
        f"{name}: a change among {PREFIX_KEYS} keys reaches a watcher in {delay:.3f} s", flush=True
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--database", choices=DATABASES, help="by default both")
    parser.add_argument("--baseline", metavar="BIN", help="the bin directory of an installation")
    parser.add_argument("--latency-ms", type=float, default=10)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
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
