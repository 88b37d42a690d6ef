"""What clients notice when the leader of three nodes is killed or frozen, or all nodes restart.

Each writer increments a counter of its own, without once keys, and repeats no failed write. Before
each fault, writers "at a follower" move to a surviving follower, and writers "behind a balancer" to
the node that will fail. They all write without a pause from before a fault until all have
recovered, and slowly while the node returns. A stall is the longest time that one writer goes
without an acknowledgement during one fault.

The run `short-timeouts` has a heartbeat of 50 ms and election timeouts of 300 to 600 ms. The run
`many-connections` has 2 000 Python clients; each stops writing once it has recovered, since the
nodes share the machine with them.

A rolling restart stops each node in turn with SIGTERM, the leader last. The exit code is 1 if a
client of Vaylix gets an error or a wrong count. Ctrl-C ends the measurement early.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import resource
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

import uvloop
from _failover_systems import (
    ALL_NODES,
    AT_FOLLOWER,
    BALANCED,
    NODES,
    ClientKind,
    Etcd,
    Increment,
    Placement,
    ReplyError,
    System,
    Vaylix,
)

from vaylix_client.errors import ClientError

# Of each kind of client.
WRITERS = 2
ETCD_WRITERS = 3
# Of full load before each fault, so that its moment varies.
LOAD_SECONDS = (0.05, 0.15)
# Between two writes while a node returns: a shorter log and a free core make its start quicker.
SLOW_SECONDS = 0.05
RETRY_SECONDS = 0.02
TIMEOUT_SECONDS = 120
# Of writers that start together, so that the start is no overload.
START_BATCH = 100
# By the flag that counts their rounds.
FAULTS = {"kills": "kill", "freezes": "freeze", "restarts": "rolling restart"}


@dataclass(frozen=True)
class Run:
    """The default rounds of each fault, flags of the nodes, and unusual numbers of writers."""

    rounds: tuple[int, int, int]
    flags: tuple[str, ...] = ()
    writers: dict[str, int] = field(default_factory=dict)


RUNS = {
    "default": Run((100, 20, 20)),
    "short-timeouts": Run(
        (10, 30, 0),
        flags=(
            "--replication-heartbeat-interval-ms=50",
            "--replication-election-timeout-min-ms=300",
            "--replication-election-timeout-max-ms=600",
        ),
    ),
    "many-connections": Run((3, 12, 0), writers={ALL_NODES: 2000, BALANCED: 0}),
}
# Two median stalls, each by run and kind of client.
RATIOS = {
    "short timeouts: all nodes, to a follower": (
        ("short-timeouts", ALL_NODES),
        ("short-timeouts", AT_FOLLOWER),
    ),
    "short timeouts: behind a balancer, to a follower": (
        ("short-timeouts", BALANCED),
        ("short-timeouts", AT_FOLLOWER),
    ),
    "2 000 connections, to the default run": (
        ("many-connections", ALL_NODES),
        ("default", ALL_NODES),
    ),
}


@dataclass
class Tally:
    """What one kind of client has seen of one kind of fault."""

    stalls: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    writes: int = 0
    wrong_replies: int = 0


class Writer:
    """Increments one counter, and checks each reply. One of many writes only until it recovers."""

    def __init__(self, kind: ClientKind, number: int, *, is_one_of_many: bool) -> None:
        self.kind = kind
        self.key = b"counter:%d" % number
        self.tally = Tally()
        self.pause_seconds = self.stall_seconds = 0.0
        self.acknowledged = self.failed = self.value = 0
        self._node = number % len(NODES)
        self._is_one_of_many = is_one_of_many
        self._is_over = self._must_move = False
        self._acknowledged_at = 0.0
        self._has_written = asyncio.Event()
        self._may_write = asyncio.Event()

    async def run(self) -> None:
        while not self._is_over:
            self._must_move = False
            try:
                async with self.kind.connect(self._node) as increment:
                    while await self._wait_until_due():
                        await self._write(increment)
            except (OSError, ReplyError, ClientError) as error:
                await self._count(error)

    def move(self, node: int) -> None:
        """Connect again, even if that node was the first of the present connection, too."""
        self._node, self._must_move = node, True

    def resume(self) -> None:
        self.pause_seconds = 0
        self._may_write.set()

    def stop(self) -> None:
        self._is_over = True
        self._may_write.set()

    def begin_stall(self) -> None:
        self.stall_seconds, self._acknowledged_at = 0, time.monotonic()

    async def recover(self) -> None:
        await self.wait_for_write()
        if self._is_one_of_many:
            self._may_write.clear()

    async def wait_for_write(self) -> None:
        """Return when a write that began after this call is acknowledged."""
        for _ in range(2):
            self._has_written.clear()
            await self._has_written.wait()

    def is_possible(self, value: int) -> bool:
        """Return whether the counter can have this value: a failed write may have been applied."""
        return max(self.acknowledged, self.value) <= value <= self.acknowledged + self.failed

    async def _wait_until_due(self) -> bool:
        """Return whether to write on the present connection."""
        await self._may_write.wait()
        return not (self._must_move or self._is_over)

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

    def __init__(self, name: str, system: System, writers: dict[ClientKind, int]) -> None:
        self._name = name
        self._system = system
        self.close = system.close
        self._writers = [
            Writer(kind, number, is_one_of_many=writers[kind] > START_BATCH)
            for number, kind in enumerate(Counter(writers).elements())
        ]
        # By fault and kind of client.
        self._tallies: defaultdict[tuple[str, str], Tally] = defaultdict(Tally)
        self._counters: dict[Writer, int] = {}

    async def run(self, counts: dict[str, int]) -> None:
        for node in NODES:
            self._system.start(node)
        for node in NODES:
            await self._read(node)
        async with asyncio.TaskGroup() as tasks:
            for first in range(0, len(self._writers), START_BATCH):
                batch = self._writers[first : first + START_BATCH]
                for writer in batch:
                    writer.tally = self._tallies["start", writer.kind.name]
                    writer.resume()
                    tasks.create_task(writer.run())
                async with asyncio.timeout(TIMEOUT_SECONDS):
                    await asyncio.gather(*(writer.recover() for writer in batch))
            for fault, count in counts.items():
                for number in range(1, count + 1):
                    progress = f"{self._name}: {fault} {number} of {count}"
                    print(f"{progress:60}", end="\r", file=sys.stderr, flush=True)
                    async with asyncio.timeout(TIMEOUT_SECONDS):
                        await self._measure(fault)
            for writer in self._writers:
                writer.stop()
        keys = [writer.key for writer in self._writers]
        values, *others = [await self._read(node, *keys) for node in NODES]
        assert all(other == values for other in others), "the nodes differ in their counters"
        self._counters = dict(zip(self._writers, values, strict=True))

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
            writer.resume()
            if writer.kind.placement is Placement.SURVIVING_FOLLOWER:
                writer.move(followers[position % len(followers)])
            elif writer.kind.placement is Placement.FAILING_NODE:
                writer.move(node)
        await asyncio.gather(*(writer.wait_for_write() for writer in self._writers))
        await asyncio.sleep(random.uniform(*LOAD_SECONDS))
        for writer in self._writers:
            writer.begin_stall()
        system.signal(node, number)
        if number == signal.SIGSTOP:
            # The signal takes a moment to stop all threads.
            await asyncio.sleep(0.1)
        else:
            await asyncio.to_thread(system.wait_for_exit, node)
        await asyncio.gather(*(writer.recover() for writer in self._writers))
        stalls = {writer: writer.stall_seconds for writer in self._writers}
        for writer in self._writers:
            writer.pause_seconds = SLOW_SECONDS
        if number == signal.SIGSTOP:
            system.signal(node, signal.SIGCONT)
        else:
            system.start(node)
        await self._read(node)
        return stalls

    async def _read(self, node: int, *keys: bytes) -> list[int]:
        """Return counters once the node has caught up."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                with suppress(OSError, ReplyError):
                    return await self._system.read(node, keys or [b"absent"])
                await asyncio.sleep(RETRY_SECONDS)

    @property
    def is_exact(self) -> bool:
        """Whether no write has failed, and all replies and counters are right."""
        return not any(
            tally.errors or tally.wrong_replies for tally in self._tallies.values()
        ) and all(value == writer.acknowledged for writer, value in self._counters.items())

    def median_stalls(self, fault: str) -> dict[str, float]:
        """Return seconds by kind of client."""
        return {
            kind: statistics.median(tally.stalls)
            for (its_fault, kind), tally in self._tallies.items()
            if its_fault == fault and tally.stalls
        }

    def report(self) -> None:
        print(
            f"\n| {self._name} | client | writes | errors | wrong replies "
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


def report_ratios(measurements: dict[str, Measurement]) -> None:
    """Print the ratios whose runs have frozen a leader."""
    stalls = {
        (run, kind): stall
        for run, measurement in measurements.items()
        for kind, stall in measurement.median_stalls("freeze").items()
    }
    rows = [
        f"| {name} | {stalls[own]:.2f} | {stalls[base]:.2f} | {stalls[own] / stalls[base]:.2f} |"
        for name, (own, base) in RATIOS.items()
        if own in stalls and base in stalls
    ]
    if rows:
        print("\n| frozen leader | median stall s | compared with s | ratio |")
        print("| --- | --- | --- | --- |", *rows, sep="\n")


def parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--system", choices=("vaylix", "etcd"), default="vaylix")
    parser.add_argument(
        "--run", choices=RUNS, action="append", help="may be repeated; by default all of a system"
    )
    for position, (flag, fault) in enumerate(FAULTS.items()):
        defaults = ", ".join(f"{run.rounds[position]} in {name}" for name, run in RUNS.items())
        parser.add_argument(f"--{flag}", type=int, help=f"rounds of {fault}; by default {defaults}")
    parser.add_argument(
        "--etcd-timeout-seconds",
        type=float,
        default=2,
        help="of a call; by default etcd's longest election timeout. etcd itself gives up a lost "
        "write after 7 s, so this sets the stall of its clients",
    )
    flags = parser.parse_args()
    flags.run = flags.run or (["default"] if flags.system == "etcd" else list(RUNS))
    if flags.system == "etcd" and flags.run != ["default"]:
        parser.error("etcd has only the run `default`")
    return flags


def prepare(name: str, directory: Path, flags: argparse.Namespace) -> Measurement:
    if flags.system == "etcd":
        etcd = Etcd(directory, flags.etcd_timeout_seconds)
        return Measurement("etcd", etcd, dict.fromkeys(etcd.kinds, ETCD_WRITERS))
    run = RUNS[name]
    system = Vaylix(directory, *run.flags)
    writers = {kind: run.writers.get(kind.name, WRITERS) for kind in system.kinds}
    return Measurement(f"Vaylix, {name}", system, writers)


def main() -> None:
    flags = parse_flags()
    # For many connections; the nodes inherit the limit.
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    measurements: dict[str, Measurement] = {}
    with suppress(KeyboardInterrupt):
        for name in flags.run:
            counts = {
                fault: default if getattr(flags, flag) is None else getattr(flags, flag)
                for (flag, fault), default in zip(FAULTS.items(), RUNS[name].rounds, strict=True)
            }
            # Not below /tmp, which may be memory: syncs must meet a real disk.
            with tempfile.TemporaryDirectory(dir=Path.cwd(), prefix=".bench-") as directory:
                measurements[name] = measurement = prepare(name, Path(directory), flags)
                try:
                    with closing(measurement):
                        uvloop.run(measurement.run(counts))
                finally:
                    measurement.report()
    report_ratios(measurements)
    if flags.system != "etcd" and not all(each.is_exact for each in measurements.values()):
        sys.exit("clients got errors or wrong counts")


if __name__ == "__main__":
    main()
