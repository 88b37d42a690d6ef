"""What clients notice when the leader of three nodes is killed or frozen, or all nodes restart.

Each writer increments a counter of its own, without once keys, and repeats no failed write. Writers
"at a follower" move to a surviving follower before each fault. They all write without a pause from
before a fault until all have recovered, and slowly while the node returns. A stall is the longest
time between two acknowledgements of one writer during one fault.

A rolling restart stops each node in turn with SIGTERM, the leader last. The exit code is 1 if a
client of Vaylix gets an error or a wrong count. Ctrl-C ends the measurement early.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from _failover_systems import NODES, ClientKind, Etcd, Increment, ReplyError, System, Vaylix

from vaylix_client.errors import ClientError

# The same for both systems, and shared equally by their kinds of clients.
WRITERS = 6
# Of full load before each fault, so that its moment varies.
LOAD_SECONDS = (0.05, 0.15)
# Between two writes while a node returns: a shorter log and a free core make its start quicker.
SLOW_SECONDS = 0.05
RETRY_SECONDS = 0.02
TIMEOUT_SECONDS = 120


@dataclass
class Tally:
    """What one kind of client has seen of one kind of fault."""

    stalls: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    writes: int = 0
    wrong_replies: int = 0


class Writer:
    """Increments one counter, and checks each reply."""

    def __init__(self, kind: ClientKind, number: int) -> None:
        self.kind = kind
        self.key = b"counter:%d" % number
        self.node = number % len(NODES)
        self.tally = Tally()
        self.pause_seconds = self.stall_seconds = 0.0
        self.acknowledged = self.failed = self.value = 0
        self.is_over = False
        self._acknowledged_at = 0.0
        self._has_written = asyncio.Event()

    async def run(self) -> None:
        while not self.is_over:
            node = self.node
            try:
                async with self.kind.connect(node) as increment:
                    while node == self.node and not self.is_over:
                        await self._write(increment)
            except (OSError, ReplyError, ClientError) as error:
                await self._count(error)

    async def wait_for_write(self) -> None:
        """Return when a write that began after this call is acknowledged."""
        for _ in range(2):
            self._has_written.clear()
            await self._has_written.wait()

    def is_possible(self, value: int) -> bool:
        """Return whether the counter can have this value: a failed write may have been applied."""
        return max(self.acknowledged, self.value) <= value <= self.acknowledged + self.failed

    async def _write(self, increment: Increment) -> None:
        try:
            value = await increment(self.key)
        except (ReplyError, ClientError) as error:
            await self._count(error)
            return
        self.tally.writes += 1
        self.tally.wrong_replies += not self.is_possible(value - 1)
        self.acknowledged, self.value = self.acknowledged + 1, value
        last, self._acknowledged_at = self._acknowledged_at, time.monotonic()
        self.stall_seconds = max(self.stall_seconds, self._acknowledged_at - last)
        self._has_written.set()
        if self.pause_seconds:
            await asyncio.sleep(self.pause_seconds)

    async def _count(self, error: Exception) -> None:
        name = type(error).__name__
        what = f"{error.code} {name}" if isinstance(error, ClientError) else str(error) or name
        self.tally.errors[what] += 1
        self.failed += 1
        await asyncio.sleep(RETRY_SECONDS)


class Measurement:
    """Injects faults into one cluster under load."""

    def __init__(self, system: System) -> None:
        self._system = system
        kinds = system.kinds
        self._writers = [Writer(kinds[n * len(kinds) // WRITERS], n) for n in range(WRITERS)]
        # By fault and kind of client.
        self._tallies: defaultdict[tuple[str, str], Tally] = defaultdict(Tally)
        self._counters: dict[Writer, int] = {}

    async def run(self, counts: dict[str, int]) -> None:
        for node in NODES:
            self._system.start(node)
        for node in NODES:
            await self._read(node)
        async with asyncio.TaskGroup() as tasks:
            for writer in self._writers:
                tasks.create_task(writer.run())
            for fault, count in counts.items():
                for number in range(1, count + 1):
                    progress = f"{self._system.name}: {fault} {number} of {count}"
                    print(f"{progress:40}", end="\r", file=sys.stderr, flush=True)
                    async with asyncio.timeout(TIMEOUT_SECONDS):
                        await self._measure(fault)
            for writer in self._writers:
                writer.is_over = True
        for writer in self._writers:
            values = {await self._read(node, writer.key) for node in NODES}
            assert len(values) == 1, f"the nodes differ in {writer.key!r}: {values}"
            self._counters[writer] = values.pop()

    async def _measure(self, fault: str) -> None:
        for writer in self._writers:
            writer.tally = self._tallies[fault, writer.kind.name]
        leader = await asyncio.to_thread(self._system.find_leader)
        if fault == "rolling restart":
            steps = [(node, signal.SIGTERM) for node in sorted(NODES, key=leader.__eq__)]
        else:
            steps = [(leader, signal.SIGKILL if fault == "kill" else signal.SIGSTOP)]
        stalls = [await self._inject(node, number, leader) for node, number in steps]
        for writer in self._writers:
            writer.tally.stalls.append(max(step[writer] for step in stalls))

    async def _inject(self, node: int, number: int, leader: int) -> dict[Writer, float]:
        """Send a node a signal, and bring the node back; return the stalls."""
        system = self._system
        followers = [other for other in NODES if other not in (node, leader)]
        for position, writer in enumerate(self._writers):
            writer.pause_seconds = 0
            if not writer.kind.knows_all_nodes:
                writer.node = followers[position % len(followers)]
        await self._wait_for_writers()
        await asyncio.sleep(random.uniform(*LOAD_SECONDS))
        for writer in self._writers:
            writer.stall_seconds = 0
        system.signal(node, number)
        if number == signal.SIGSTOP:
            # The signal takes a moment to stop all threads.
            await asyncio.sleep(0.1)
        else:
            await asyncio.to_thread(system.wait_for_exit, node)
        await self._wait_for_writers()
        stalls = {writer: writer.stall_seconds for writer in self._writers}
        for writer in self._writers:
            writer.pause_seconds = SLOW_SECONDS
        if number == signal.SIGSTOP:
            system.signal(node, signal.SIGCONT)
        else:
            system.start(node)
        await self._read(node)
        return stalls

    async def _wait_for_writers(self) -> None:
        await asyncio.gather(*(writer.wait_for_write() for writer in self._writers))

    async def _read(self, node: int, key: bytes = b"absent") -> int:
        """Return a counter once the node has caught up."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                with suppress(OSError, ReplyError):
                    return await self._system.read(node, key)
                await asyncio.sleep(RETRY_SECONDS)

    @property
    def is_exact(self) -> bool:
        """Whether no write has failed, and all replies and counters are right."""
        return not any(
            tally.errors or tally.wrong_replies for tally in self._tallies.values()
        ) and all(value == writer.acknowledged for writer, value in self._counters.items())

    def report(self) -> None:
        print(
            f"\n| {self._system.name} | client | writes | errors | wrong replies "
            "| median stall s | longest s |"
        )
        print("| --- | --- | --- | --- | --- | --- | --- |")
        for (fault, kind), tally in self._tallies.items():
            if tally.stalls:
                print(
                    f"| {fault} | {kind} | {tally.writes} | {tally.errors.total()} "
                    f"| {tally.wrong_replies} | {statistics.median(tally.stalls):.2f} "
                    f"| {max(tally.stalls):.2f} |"
                )
        print()
        for (fault, kind), tally in self._tallies.items():
            for error, count in tally.errors.most_common():
                print(f"- {fault}; {kind}: {count} x {error}")
        if counters := self._counters.items():
            exact = sum(value == writer.acknowledged for writer, value in counters)
            wrong = sum(not writer.is_possible(value) for writer, value in counters)
            print(
                f"Counters: {exact} exact, {len(counters) - exact - wrong} include writes that got "
                f"an error, {wrong} wrong."
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--system", choices=("vaylix", "etcd"), default="vaylix")
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--freezes", type=int, default=20)
    parser.add_argument("--restarts", type=int, default=20, help="rolling ones, of all three nodes")
    parser.add_argument(
        "--etcd-timeout-seconds",
        type=float,
        default=2,
        help="of a call; by default etcd's longest election timeout. etcd itself gives up a lost "
        "write after 7 s, so this sets the stall of its clients",
    )
    flags = parser.parse_args()
    counts = {"kill": flags.kills, "freeze": flags.freezes, "rolling restart": flags.restarts}
    is_etcd = flags.system == "etcd"
    # Not below /tmp, which may be memory: syncs must meet a real disk.
    with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as name:
        system = Etcd(Path(name), flags.etcd_timeout_seconds) if is_etcd else Vaylix(Path(name))
        measurement = Measurement(system)
        try:
            with closing(system), suppress(KeyboardInterrupt):
                asyncio.run(measurement.run(counts))
        finally:
            measurement.report()
    if not is_etcd and not measurement.is_exact:
        sys.exit("clients got errors or wrong counts")


if __name__ == "__main__":
    main()
