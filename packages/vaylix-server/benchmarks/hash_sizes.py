"""The time of hash commands by the size of the hash, and how long they delay another client."""

from __future__ import annotations

import argparse
import socket
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from _load import cpu_seconds_of

from vaylix_server.testing import ServerProcess

SIZES = (10, 1_000, 10_000, 100_000)


def timed_ms(connection: socket.socket, command: str) -> float:
    """Return the time of a command. A PING marks the end of its reply, which is not parsed."""
    began = time.perf_counter()
    connection.sendall(f"{command}\r\nPING\r\n".encode())
    reply = bytearray()
    while not reply.endswith(b"+PONG\r\n"):
        data = connection.recv(256 * 1024)
        assert data, "the server has closed the connection"
        reply += data
    assert not reply.startswith(b"-"), reply
    return 1000 * (time.perf_counter() - began)


def repeat(address: tuple[str, int], seconds: float, *commands: str) -> list[float]:
    times: list[float] = []
    with socket.create_connection(address) as connection:
        end = time.monotonic() + seconds
        while not times or time.monotonic() < end:
            times += [timed_ms(connection, command) for command in commands]
    return times


def measure(server: ServerProcess, size: int, seconds: float) -> list[float]:
    address = server.address_of("resp")
    pairs = [f"{number:010} {number:020}" for number in range(size)]
    repeat(address, 0, *(f"HSET h {' '.join(pairs[at : at + 500])}" for at in range(0, size, 500)))
    commands = (f"HSET h {pairs[0]}", f"HGET h {0:010}", "HGETALL h")
    cpu_ms, medians = [], []
    for command in commands:
        before = cpu_seconds_of(server.pid)
        times = repeat(address, seconds, command)
        cpu_ms.append(1000 * (cpu_seconds_of(server.pid) - before) / len(times))
        medians.append(statistics.median(times))
    with ThreadPoolExecutor(1) as pool:
        load = pool.submit(repeat, address, seconds, *commands)
        other = repeat(address, seconds, "GET other")
        load.result()
    return [*cpu_ms, medians[0], statistics.quantiles(other, n=100, method="inclusive")[-1]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2, help="for each figure")
    seconds = parser.parse_args().seconds
    print("| fields | HSET CPU ms | HGET CPU ms | HGETALL CPU ms | HSET ms | other GET p99 ms |")
    print("| ---: | ---: | ---: | ---: | ---: | ---: |")
    with (
        tempfile.TemporaryDirectory() as directory,
        ServerProcess(Path(directory), "--listen=resp=127.0.0.1:0", "--disable-auth") as server,
    ):
        for size in SIZES:
            figures = [f"{each:.2f}" for each in measure(server, size, seconds)]
            print(f"| {size:_} | {' | '.join(figures)} |".replace("_", " "), flush=True)


if __name__ == "__main__":
    main()
