"""Three voters and a read replica with `--follower-mode serve` behind one address, under faults.

Clients stay with the node that the balancer gives them. Each fault comes once;
`VAYLIX_CLUSTER_MINUTES=10` goes on with random ones, and `VAYLIX_CLUSTER_SEED` chooses others.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

import vaylix_protocol as vtp
from support.balancer import Balancer
from support.faults import Links
from support.histories import check, read
from vaylix_client import aio, blocking
from vaylix_client.errors import NotLeaderError
from vaylix_protocol import ErrorReply, Integer, Ok, Value
from vaylix_server.testing import ClusterProcesses, SocketClient, free_ports

MINUTES = float(os.environ.get("VAYLIX_CLUSTER_MINUTES", "0"))
SEED = int(os.environ.get("VAYLIX_CLUSTER_SEED", "0"))
pytestmark = [pytest.mark.long, pytest.mark.timeout(300 + 120 * MINUTES)]

TIMES = (
    "--replication-heartbeat-interval-ms=100",
    "--replication-election-timeout-min-ms=600",
    "--replication-election-timeout-max-ms=1200",
    "--replication-ack-timeout-ms=2000",
)
VOTERS = ("n1", "n2", "n3")
REPLICA = "n4"
CALLERS_PER_NODE = 2
TIMEOUT_SECONDS = 60
KINDS = ("get", "set", "incr", "transaction")
NEVER, IN_DOUBT = "SRV-037", "SRV-035"
FAULTS = (
    ("kill", "leader"),
    ("cut", "leader"),
    ("suspend", "leader"),
    ("deaf", "follower"),
    ("restart", "leader"),
    ("mute", "leader"),
    ("kill", "follower"),
    ("suspend", "replica"),
)
FURTHER_FAULTS = (
    ("deaf", "leader"),
    ("cut", "follower"),
    ("mute", "follower"),
    ("suspend", "follower"),
    ("restart", "follower"),
    ("kill", "replica"),
)
DIRECTIONS = {"cut": ("in", "out"), "mute": ("out",), "deaf": ("in",)}


class Caller(threading.Thread):
    """Pipelines reads, writes and transactions on one connection, until that ends.

    An INCR or a transaction counts itself in a key of its own, which shows how often it happened.
    """

    numbers = itertools.count(1)

    def __init__(self, client: SocketClient, node: str, keys: list[bytes], seed: float) -> None:
        super().__init__()
        self._client = client
        self._keys = keys
        self._chance = random.Random(seed)
        self.node = node
        self.steps: list[SimpleNamespace] = []
        # Answers by the kind of step, and errors by their code.
        self.counts: Counter[str] = Counter()
        self.failure: Exception | None = None
        self.is_over = threading.Event()

    def run(self) -> None:
        try:
            while not self.is_over.wait(self._chance.uniform(0, 0.05)):
                steps = [self._new_step() for _ in range(self._chance.choice((1, 1, 2, 4)))]
                self.steps += steps
                self._client.send([command for step in steps for command in step.commands])
                for step in steps:
                    self._record(step, [self._client.receive() for _ in step.commands])
        except Exception as error:  # noqa: BLE001 - raised where the test waits.
            self.failure = error
        finally:
            self._client.close()

    def _new_step(self) -> SimpleNamespace:
        kind = self._chance.choice(("get", *KINDS))
        number, begin = next(self.numbers), time.monotonic()
        value, counter = b"%d" % number, b"count:%d" % number
        key, other = self._chance.sample(self._keys, 2)
        commands = {
            "get": [vtp.Get(key)],
            "set": [vtp.Set(key, value)],
            "incr": [vtp.Incr(counter), vtp.Get(counter)],
            # An EXEC that is refused leaves the transaction open.
            "transaction": [
                *(vtp.Multi(), vtp.Set(key, value), vtp.Get(other), vtp.Incr(counter)),
                *(vtp.Exec(), vtp.Discard()),
            ],
        }[kind]
        return SimpleNamespace(
            kind=kind,
            commands=commands,
            counter=counter if kind in {"incr", "transaction"} else None,
            write=SimpleNamespace(key=key, written=number, begin=begin, end=None),
            read=SimpleNamespace(
                key=key if kind == "get" else other, written=None, begin=begin, end=None
            ),
            # How often it may have happened.
            times={0, 1},
        )

    def _record(self, step: SimpleNamespace, replies: list[vtp.Reply]) -> None:
        reply = replies[0]
        if step.kind == "transaction":
            *queued, reply, _ = replies
            assert not any(isinstance(each, ErrorReply) for each in queued), replies
        if isinstance(reply, ErrorReply):
            assert reply.code == NEVER or (reply.code == IN_DOUBT and step.kind != "get"), reply
            step.times = {0} if reply.code == NEVER else {0, 1}
            self.counts[reply.code] += 1
            return
        step.times, step.write.end = {1}, time.monotonic()
        if step.kind == "get":
            read(step.read, reply)
        elif step.kind == "set":
            assert reply == Ok()
        elif step.kind == "incr":
            assert reply == Integer(1)
            assert replies[1] == Value(b"1") or replies[1].code == NEVER, replies
        else:
            assert (reply.results[0], reply.results[2]) == (Ok(), Integer(1))
            read(step.read, reply.results[1])
        self.counts[step.kind] += 1


class Trial:
    """A cluster behind a balancer, and its callers."""

    def __init__(self, directory: Path, stack: ExitStack, mode: str) -> None:
        ports = dict(zip(VOTERS, free_ports(3), strict=True))
        self.links = stack.enter_context(closing(Links(ports)))
        flags = (*TIMES, f"--follower-mode={mode}")
        self.cluster = stack.enter_context(
            ClusterProcesses(directory, *flags, ports=ports, addresses=self.links.addresses)
        )
        if mode == "serve":
            self.cluster.add(REPLICA, upstream=self.cluster.wait_for_leader())
        nodes = {name: node.address[1] for name, node in self.cluster.nodes.items()}
        self.balancer = stack.enter_context(closing(Balancer(nodes)))
        self.chance = random.Random(SEED)
        self.keys: list[bytes] = []
        self._rounds = itertools.count()
        self._callers: list[Caller] = []
        self._disconnected: list[Caller] = []
        stack.callback(self._stop_callers)

    def on(self, *names: str) -> list[Caller]:
        return [caller for caller in self._callers if caller.node in names]

    def begin_round(self) -> None:
        """Have callers at work on every node, with new keys: short histories are quick to check."""
        number = next(self._rounds)
        self.keys[:] = [b"%s%d" % (letter, number) for letter in (b"a", b"b", b"c")]
        for name in self.cluster.nodes:
            self.until(lambda name=name: self._is_ready(name))
        while len(self._callers) < CALLERS_PER_NODE * len(self.cluster.nodes):
            client = SocketClient(self.balancer.address, timeout_seconds=TIMEOUT_SECONDS)
            node = self.balancer.latest
            if len(self.on(node)) == CALLERS_PER_NODE:
                client.close()
                continue
            client.login(password=self.cluster.password)
            self._callers.append(Caller(client, node, self.keys, self.chance.random()))
            self._callers[-1].start()

    def _is_ready(self, name: str) -> bool:
        with suppress(OSError):
            return self.cluster.health(name)["ready"] == "true"
        return False

    def until(self, condition: Callable[[], bool]) -> None:
        """Wait; fail if a caller has, or has lost its connection to a node that runs."""
        end = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            for caller in self._callers:
                if caller.failure is not None:
                    log = "\n".join(self.cluster.nodes[caller.node].lines[-20:])
                    raise AssertionError(f"{caller.node} has failed:\n{log}") from caller.failure
            assert time.monotonic() < end, [(each.node, each.counts) for each in self._callers]
            time.sleep(0.01)

    def wait_for(self, callers: list[Caller], *outcomes: str, count: int = 1) -> None:
        """Wait until each of the callers has had more of these outcomes."""

        def seen(caller: Caller) -> int:
            return sum(caller.counts[outcome] for outcome in outcomes)

        goals = {caller: seen(caller) + count for caller in callers}
        self.until(lambda: all(seen(caller) >= goal for caller, goal in goals.items()))

    def wait_for_service(self, *names: str) -> None:
        """Wait until each caller of these nodes has had every kind of step answered."""
        before = {caller: caller.counts.copy() for caller in self.on(*names)}
        self.until(lambda: all(set(KINDS) <= set(c.counts - old) for c, old in before.items()))

    @contextmanager
    def fault(self, kind: str, name: str) -> Iterator[None]:
        """Let a node suffer a fault, and see that it has taken effect."""
        node, callers = self.cluster.nodes[name], self.on(name)
        if kind in DIRECTIONS:
            self.links.cut(*((name, direction) for direction in DIRECTIONS[kind]))
            yield
            self.wait_for(callers, NEVER, IN_DOUBT)
            self.links.cut()
        elif kind == "suspend":
            node.signal(signal.SIGSTOP)
            try:
                yield
                with pytest.raises(TimeoutError):
                    SocketClient(node.address, timeout_seconds=0.3)
            finally:
                node.signal(signal.SIGCONT)
        else:
            self._callers = [caller for caller in self._callers if caller not in callers]
            self._disconnected += callers
            node.kill() if kind == "kill" else node.stop()
            for caller in callers:
                caller.join()
                if not isinstance(caller.failure, ConnectionError):
                    raise caller.failure
            yield
            if name == REPLICA:
                self.cluster.add(name, upstream=self.cluster.wait_for_leader(but=name))
            else:
                self.cluster.start(name).wait_until_listening()

    def _stop_callers(self) -> None:
        self.links.cut()
        for caller in self._callers:
            caller.is_over.set()
        for caller in self._callers:
            caller.join()

    def finish(self) -> tuple[list[SimpleNamespace], list[SimpleNamespace]]:
        """Stop the callers; return their steps, and the reads and writes of these."""
        self._stop_callers()
        assert [caller.failure for caller in self._callers if caller.failure] == []
        steps = [step for each in self._callers + self._disconnected for step in each.steps]
        writes = [s.write for s in steps if s.kind in {"set", "transaction"} and 1 in s.times]
        return steps, writes + [step.read for step in steps if step.read.end is not None]

    def values(self, name: str, keys: list[bytes]) -> dict[bytes, int]:
        """Read keys on a node; a missing one is 0."""
        found = []
        with self.cluster.admin(name) as client:
            while len(found) < len(keys):
                reply = client.ask(vtp.MGet(tuple(keys[len(found) : len(found) + 200])))
                if isinstance(reply, ErrorReply):
                    assert reply.code == NEVER, reply
                else:
                    found += reply.values
        return {key: int(value or 0) for key, value in zip(keys, found, strict=True)}


def test_behind_one_address_no_fault_loses_or_repeats_a_write_or_shows_an_old_value(
    tmp_path: Path,
) -> None:
    """A connection ends only with the process of its node, and is served during other faults."""
    with ExitStack() as stack:
        trial = Trial(tmp_path, stack, "serve")
        cluster, chance, end = trial.cluster, trial.chance, time.monotonic() + 60 * MINUTES
        faults = list(FAULTS)
        while faults or time.monotonic() < end:
            kind, role = faults.pop(0) if faults else chance.choice(FAULTS + FURTHER_FAULTS)
            trial.begin_round()
            trial.wait_for_service(*cluster.nodes)
            leader = cluster.wait_for_leader()
            follower = chance.choice([name for name in VOTERS if name != leader])
            name = {"leader": leader, "follower": follower, "replica": REPLICA}[role]
            sys.stdout.write(f"{kind}: {role} {name}\n")
            with trial.fault(kind, name):
                trial.wait_for_service(*(other for other in cluster.nodes if other != name))
                if role == "leader":
                    cluster.wait_for_leader(but=name)
        trial.begin_round()
        trial.wait_for_service(*cluster.nodes)
        steps, operations = trial.finish()

        begin = time.monotonic()
        registers = sorted({operation.key for operation in operations})
        keys = registers + [step.counter for step in steps if step.counter]
        final, *others = (trial.values(name, keys) for name in cluster.nodes)
    assert all(other == final for other in others)
    seen = {operation.read for operation in operations if operation.written is None}
    for step in steps:
        if step.counter:
            assert final[step.counter] in step.times, step
            assert final[step.counter] or step.write.written not in seen, "a partial transaction"
    operations += [
        read(SimpleNamespace(key=key, written=None, begin=begin), Value(b"%d" % final[key]))
        for key in registers
    ]
    check(operations)
    sys.stdout.write(f"{len(steps)} steps, {sum(len(s.times) - 1 for s in steps)} in doubt\n")


def test_the_check_finds_the_stale_reads_of_followers_that_redirect(tmp_path: Path) -> None:
    with ExitStack() as stack:
        trial = Trial(tmp_path, stack, "redirect")
        trial.begin_round()
        follower = next(name for name in VOTERS if name != trial.cluster.wait_for_leader())
        trial.links.cut((follower, "in"))
        leader = trial.cluster.wait_for_leader(but=follower)
        trial.wait_for(trial.on(leader), "set", count=10)
        trial.wait_for(trial.on(follower), "get", count=10)
        _, operations = trial.finish()
    with pytest.raises(AssertionError, match="has no order"):
        check(operations)


def test_a_client_leaves_a_node_that_cannot_serve_and_stays_with_one_that_can(
    tmp_path: Path,
) -> None:
    async def use_asyncio(url: str) -> None:
        async with await aio.connect(url) as client:
            assert balancer.latest == paused
            assert await client.incr("k") == 2

    with ClusterProcesses(tmp_path, "--follower-mode=serve") as cluster:
        leader = cluster.wait_for_leader()
        ports = {name: node.address[1] for name, node in cluster.nodes.items() if name != leader}
        paused, healthy = ports
        for name in ports:
            cluster.wait_until_current(name)
        with cluster.admin(paused) as operator, closing(Balancer(ports)) as balancer:
            assert operator.ask(vtp.PauseReplication()) == Ok()
            url = f"vaylix://vaylix:{cluster.password}@127.0.0.1:{balancer.address[1]}"
            with blocking.connect(url, recover=False) as client:
                with pytest.raises(NotLeaderError, match="paused"):
                    client.incr("k")
                assert client.incr("k") == 1
                with pytest.raises(NotLeaderError, match=f"the leader is {leader}"):
                    client.cluster_remove(paused)
                assert (client.get("k"), balancer.latest) == (b"1", healthy)
            asyncio.run(use_asyncio(url))
