"""Proposals a second of a replicated counter: vaylix-node beside PySyncObj with its journal on.

    python packages/vaylix-node/benchmarks/beside_pysyncobj.py [--seconds 2] [--only WORD]

Each library runs as three processes on the loopback interface, with its files in the directory for
temporary files. One process, the leader or a follower, keeps a number of proposals in flight.

They do not promise the same. vaylix-node encrypts its log, and answers once a majority has synced
it with fdatasync. PySyncObj writes its journal into a memory mapping and never syncs that, so a
power cut can lose what it has acknowledged. By default it sends entries every 100 ms. The other
rows poll every millisecond, and send every 2 ms, or each entry at once. `nan` means that
PySyncObj has left a proposal unanswered.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import multiprocessing
import socket
import tempfile
import threading
import time
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from math import nan
from pathlib import Path
from typing import TYPE_CHECKING, Any

from vaylix_node import Node

if TYPE_CHECKING:
    from collections.abc import Callable
    from multiprocessing.connection import Connection

IN_FLIGHT = (1, 64, 1024)
NAMES = ("a", "b", "c")


class Counter:
    value = 0

    def apply(self, command: bytes) -> int:
        self.value += int(command)
        return self.value

    def snapshot(self) -> bytes:
        return b"%d" % self.value

    def restore(self, snapshot: bytes) -> None:
        self.value = int(snapshot)


def serve_vaylix(name: str, peers: dict[str, str], home: Path, pipe: Connection) -> None:
    """Answer None with whether this node leads, and (in flight, seconds) with the rate."""

    async def propose_until(node: Node[int], end: float) -> int:
        count = 0
        while time.monotonic() < end:
            await node.propose(b"1")
            count += 1
        return count

    async def serve() -> None:
        secret = "the secret of a benchmark"
        async with Node(
            Counter(), directory=home, node_id=name, peers=peers, secret=secret
        ) as node:
            await node.read_barrier()
            while True:
                if (request := await asyncio.to_thread(pipe.recv)) is None:
                    pipe.send(node.leader == name)
                    continue
                began = time.monotonic()
                tasks = (propose_until(node, began + request[1]) for _ in range(request[0]))
                pipe.send(sum(await asyncio.gather(*tasks)) / (time.monotonic() - began))

    asyncio.run(serve())


def serve_pysyncobj(
    name: str, peers: dict[str, str], home: Path, pipe: Connection, **tuning: float
) -> None:
    """Do the same, with callbacks, which cost PySyncObj less than a thread for each proposer."""
    pysyncobj: Any = import_module("pysyncobj")
    # Under load it logs many entries that it receives twice, which would slow it down.
    logging.disable()

    class SyncedCounter(pysyncobj.SyncObj):  # type: ignore[misc]
        def __init__(self) -> None:
            home.mkdir()
            conf = pysyncobj.SyncObjConf(
                journalFile=str(home / "journal"),
                fullDumpFile=str(home / "dump"),
                bindAddress=peers[name],
                # Only for the start: the default is 5 s.
                connectionRetryTime=0.2,
                **tuning,
            )
            super().__init__(peers[name], [peers[other] for other in peers if other != name], conf)
            self.value = 0

        @pysyncobj.replicated  # type: ignore[untyped-decorator]
        def add(self, amount: int) -> int:
            self.value += amount
            return self.value

    def measure(in_flight: int, seconds: float) -> float:
        began, count, ended = time.monotonic(), 0, threading.Semaphore(0)

        def done(_result: int, error: int) -> None:
            nonlocal count
            count += error == pysyncobj.FAIL_REASON.SUCCESS
            if time.monotonic() < began + seconds:
                counter.add(1, callback=done)
            else:
                ended.release()

        for _ in range(in_flight):
            counter.add(1, callback=done)
        if not all(ended.acquire(timeout=seconds + 10) for _ in range(in_flight)):
            return nan
        return count / (time.monotonic() - began)

    counter = SyncedCounter()
    counter.waitReady()
    while True:
        request = pipe.recv()
        leads = counter.getStatus()["leader"] == counter.selfNode
        pipe.send(leads if request is None else measure(*request))


LIBRARIES: dict[str, Callable[[str, dict[str, str], Path, Connection], None]] = {
    "vaylix-node": serve_vaylix,
    "PySyncObj, defaults": serve_pysyncobj,
    "PySyncObj, 2 ms": partial(serve_pysyncobj, autoTickPeriod=0.001, appendEntriesPeriod=0.002),
    "PySyncObj, at once": partial(
        serve_pysyncobj, autoTickPeriod=0.001, appendEntriesUseBatch=False
    ),
}


def ask(pipe: Connection, request: tuple[int, float] | None) -> float:
    pipe.send(request)
    return float(pipe.recv())


def find_node(pipes: list[Connection], *, leads: bool) -> Connection:
    while True:
        roles = [bool(ask(pipe, None)) for pipe in pipes]
        if sum(roles) == 1:
            return pipes[roles.index(leads)]
        time.sleep(0.1)


def run(library: str, seconds: float) -> None:
    with ExitStack() as stack:
        free = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in NAMES]
        ports = [each.getsockname()[1] for each in free]
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(NAMES, ports, strict=True)}
    context = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        pipes = []
        for name in NAMES:
            near, far = context.Pipe()
            arguments = (name, peers, Path(directory, name), far)
            process = context.Process(target=LIBRARIES[library], args=arguments)
            process.start()
            far.close()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(near)
        for place in ("leader", "follower"):
            rates = [
                ask(find_node(pipes, leads=place == "leader"), (count, seconds))
                for count in IN_FLIGHT
            ]
            cells = "".join(f"{rate:>12.0f}" for rate in rates)
            print(f"{library:<22}{place:<10}{cells}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=2.0, help="for each figure")
    parser.add_argument("--only", default="", help="a word in the name of a library")
    options = parser.parse_args()
    print(__doc__.split("\n\n")[-1])
    print(f"{'proposals/s; in flight:':<32}" + "".join(f"{count:>12}" for count in IN_FLIGHT))
    for library in LIBRARIES:
        if options.only in library:
            run(library, options.seconds)


if __name__ == "__main__":
    main()
