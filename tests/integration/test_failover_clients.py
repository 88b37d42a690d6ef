"""Every kind of client and request at once, while one of three processes fails again and again.

No result may be wrong, and no error may occur that the manual does not list. Each fault comes once;
`VAYLIX_CLUSTER_MINUTES=30` goes on with random ones, and `VAYLIX_CLUSTER_SEED` chooses others.
`pytest -s` shows the faults and a summary.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import signal
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from time import monotonic as real_time
from typing import NamedTuple

import pytest
import redis

from support.balancer import Balancer
from support.client_kinds import KINDS
from support.failover_clients import (
    CANCELLED,
    CONNECTION_LOST,
    HOST,
    ConsulClient,
    Failure,
    PythonClient,
    RedisClient,
    Shell,
    WrongResultError,
    number_of,
)
from support.failover_workers import Key, Worker
from support.faults import Links, OwnClocks
from vaylix_protocol import Read
from vaylix_server.testing import ClusterProcesses, free_ports

MINUTES = float(os.environ.get("VAYLIX_CLUSTER_MINUTES", "0"))
SEED = int(os.environ.get("VAYLIX_CLUSTER_SEED", "0"))
pytestmark = [pytest.mark.long, pytest.mark.timeout(400 + 120 * MINUTES)]

NODES = ("n1", "n2", "n3")
FLAGS = (
    "--follower-mode=serve",
    "--replication-heartbeat-interval-ms=150",
    # A pause must outlast the wait of a login, and that of its first request.
    "--replication-election-timeout-min-ms=1300",
    "--replication-election-timeout-max-ms=1900",
    # So that requests outlast the elections of a busy machine.
    "--replication-ack-timeout-ms=30000",
)
TIMEOUT_SECONDS = 90
# Far more than an election takes on a busy machine.
STALL_SECONDS_MAX = 40
GIVE_UP_SECONDS = 0.8
# Between two requests of a worker: before a sudden fault, and after any.
BUSY_SECONDS, CALM_SECONDS = 0.02, 0.3
# For so long each direction of a node's links is cut before its fault.
LOSS_SECONDS = 0.2
# The latest moment after a fault at which an idle or a new client begins.
LATE_SECONDS = 0.3
# A node cannot answer for a write that was sent this soon after its restart.
RESTART_SECONDS = 5
READ_KEYS = 50

# Where a client connects. Before a fault, the last two move to a follower that will survive it, and
# to the node that will fail.
ALL, BALANCER, FOLLOWER, FAILING = "all nodes", "balancer", "follower", "failing node"
# When it sends: always, only after each fault, or only then and on a new connection.
STEADY, IDLE, NEW = "steady", "idle", "new"


class Fault(NamedTuple):
    """A `restart` is a kill after which the node starts at once.

    A `blip` is a partition that ends as soon as the other nodes have a leader.
    """

    kind: str
    role: str
    clocks: str
    is_sudden: bool = False

    def __str__(self) -> str:
        manner = "suddenly" if self.is_sudden else "after lost replies"
        return f"{self.kind} {self.role} {manner}, while clocks {self.clocks}"


FAULTS = (
    Fault("kill", "leader", "stand still"),
    Fault("freeze", "follower", "are right"),
    Fault("freeze", "leader", "run slow"),
    Fault("partition", "leader", "jump"),
    Fault("stop", "leader", "run fast", is_sudden=True),
    Fault("restart", "follower", "stand still"),
    Fault("partition", "follower", "are right"),
    Fault("blip", "leader", "are right"),
)
FAULT_KINDS = ("kill", "freeze", "stop", "partition", "blip", "restart")
ENDS_PROCESS = ("kill", "stop", "restart")
# The rate of the clients' clocks, for how many seconds, and the jump with which that begins.
CLOCKS = {
    "are right": (1, 0, 0),
    "stand still": (0, 0.4, 0),
    "run slow": (0.7, 10, 0),
    "run fast": (1.3, 10, 0),
    "jump": (1, 0, 2),
}


@dataclass
class User:
    """A client, and the number of tasks or threads that share it."""

    client: PythonClient | Shell | RedisClient | ConsulClient
    place: str
    habit: str = STEADY
    sharers: int = 1
    # Of its requests; by default all that the client has.
    forms: tuple[str, ...] = ()
    workers: list[Worker] = field(default_factory=list)
    is_open: bool = False
    # The only node of a client that knows no other.
    node: str = ""

    def __str__(self) -> str:
        traits = [
            self.habit,
            *["shared"] * (self.sharers > 1),
            *["gives up"] * self.client.gives_up,
        ]
        return f"{self.client.name}, {self.place} ({', '.join(traits)})"


def make_users() -> list[User]:
    users = []
    for kind in KINDS:
        users += [
            User(PythonClient(kind), ALL, sharers=2),
            User(PythonClient(kind), BALANCER, sharers=2),
            User(PythonClient(kind), BALANCER, IDLE),
            User(PythonClient(kind, give_up_seconds=GIVE_UP_SECONDS), BALANCER),
        ]
    for kind in ("asyncio", "blocking"):
        users += [
            User(PythonClient(kind), BALANCER),
            User(PythonClient(kind), BALANCER, NEW),
            User(PythonClient(kind), FOLLOWER),
            User(PythonClient(f"{kind} pool"), BALANCER, sharers=2, forms=("pipeline", "listing")),
            User(PythonClient(kind), ALL, IDLE),
            User(PythonClient(kind), ALL, NEW),
            User(PythonClient(kind, give_up_seconds=GIVE_UP_SECONDS), ALL),
        ]
    users += [User(Shell(), ALL), User(Shell(), BALANCER), User(Shell(), ALL, NEW)]
    for make in (RedisClient, ConsulClient):
        users += [User(make(), FOLLOWER, habit) for habit in (STEADY, STEADY, IDLE, NEW)]
        users += [User(make(), FOLLOWER, NEW, forms=("transaction",)), User(make(), FAILING)]
    users.append(User(RedisClient(), FOLLOWER, NEW, forms=("atomic",)))
    for forms in (RedisClient.transactions, RedisClient.scripts):
        users += [User(RedisClient(), place, forms=forms) for place in (FOLLOWER, FAILING)]
    return users


@dataclass
class Round:
    """One fault of one node, from before it begins until the node is back."""

    fault: Fault
    node: str
    followers: list[str]
    pause_seconds: float = CALM_SECONDS
    has_begun: asyncio.Event = field(default_factory=asyncio.Event)
    is_over: bool = False
    # Seconds, and whose request.
    slowest: tuple[float, str] = (0, "")


TIMEOUTS = {CANCELLED.name, "CallTimeoutError", "NotSentTimeoutError"}
UNRECOVERED = {"OutcomeUnknownError", "NotSentError", "NotLeaderError"}


def find_excuse(
    user: User, now: Round, failure: Failure, *, is_between_writes: bool, is_near_restart: bool
) -> str | None:
    """Return the rule of cluster-behaviour.md or the client's README that allows an error."""
    if user.client.protocol != "vtp2":
        if user.node != now.node:
            return None
        if now.fault.kind in ENDS_PROCESS and failure.name == CONNECTION_LOST:
            return "A client other than these loses its own node"
        if now.fault.kind == "partition" and failure.text.endswith(("[SRV-035]", "[SRV-037]")):
            return "no majority: SRV-037 ..., or SRV-035 for a write that was sent"
        return None
    if user.client.gives_up and failure.name in TIMEOUTS:
        return "Every call has a timeout"
    if user.client.gives_up and "blocking" in user.client.name and failure.name in UNRECOVERED:
        return "It tries that ... within the timeout of the call"
    if is_between_writes and not failure.is_certain:
        return "If such a read reaches the server apart from both writes"
    if is_near_restart and not failure.is_certain:
        return "The node that is asked has restarted ... since the write, or in the 5 s before it"
    return None


class Trial:
    """The cluster, its users, and what they have seen."""

    def __init__(self, directory: Path, stack: AsyncExitStack, clocks: OwnClocks) -> None:
        self._chance = random.Random(SEED)
        self._clocks = clocks
        self._began = real_time()
        self._ports = {
            protocol: dict(zip(NODES, free_ports(len(NODES)), strict=True))
            for protocol in ("vtp2", "resp", "consul")
        }
        ports = self._ports["vtp2"]
        self._links = stack.enter_context(closing(Links(ports)))
        self._balancer = stack.enter_context(closing(Balancer(ports, tries=1, splits=True)))
        addresses = self._links.addresses
        self._cluster = ClusterProcesses(directory, *FLAGS, ports=ports, addresses=addresses)
        self._keys: dict[str, Key] = {}
        self._users = make_users()
        for user in self._users:
            stack.push_async_callback(user.client.close)
            forms = user.forms or user.client.forms
            user.workers = [
                Worker(user.client, self._chance.random(), self._keys, forms)
                for _ in range(user.sharers)
            ]
        # A frozen node would not stop.
        stack.callback(self._cluster.__exit__, SystemExit, None, None)
        # Requests that have succeeded.
        self._progress: Counter[Worker] = Counter()
        self.counts = {title: Counter() for title in ("faults", "clients", "requests", "errors")}
        self.violations: list[str] = []
        for name in NODES:
            self._start(name)
        # By the clock of the clients.
        self._restarted_at = -inf

    def _start(self, name: str) -> None:
        listen = ",".join(f"{each}={HOST}:{self._ports[each][name]}" for each in ("resp", "consul"))
        self._cluster.start(name, f"--listen={listen}")
        self._restarted_at = time.monotonic()

    def choose_fault(self) -> Fault:
        choices = (FAULT_KINDS, ("leader", "leader", "follower"), list(CLOCKS), (False, True))
        return Fault(*map(self._chance.choice, choices))

    async def settle(self) -> str:
        """Wait until all nodes are ready; return the leader."""

        def find_leader() -> str | None:
            with suppress(OSError):
                found = {name: self._cluster.health(name) for name in NODES}
                if all(health["ready"] == "true" for health in found.values()):
                    return next((name for name in NODES if found[name]["role"] == "leader"), None)
            return None

        async with asyncio.timeout(TIMEOUT_SECONDS):
            while not (leader := await asyncio.to_thread(find_leader)):
                await asyncio.sleep(0.02)
        return leader

    async def suffer(self, fault: Fault) -> None:
        """Let all users work through a fault. It lasts until those who can go on have done so."""
        leader = await self.settle()
        followers = [name for name in NODES if name != leader]
        self._chance.shuffle(followers)
        now = Round(fault, leader if fault.role == "leader" else followers.pop(), followers)
        number = self.counts["faults"].total() + 1
        self.counts["faults"][f"{fault.kind} {fault.role}"] += 1
        say(f"{number} at {real_time() - self._began:.0f} s: {now.node}: {fault}")
        await self._place_users(now)
        async with asyncio.TaskGroup() as tasks:
            for user in self._users:
                for worker in user.workers:
                    tasks.create_task(self._work(user, worker, now))
            # Otherwise most workers are to begin a request while replies are withheld.
            now.pause_seconds = BUSY_SECONDS if fault.is_sudden else LOSS_SECONDS
            await self._wait_for([user for user in self._users if user.habit == STEADY], 1)
            async with self._inject(now):
                now.pause_seconds = CALM_SECONDS
                now.has_begun.set()
                await self._wait_for([user for user in self._users if user.place != FAILING], 2)
            await self.settle()
            now.is_over = True
        say("  the slowest request that could go on took {:.1f} s: {}".format(*now.slowest))

    async def _place_users(self, now: Round) -> None:
        """Clients of the balancer would gather at the survivors, so most start anew at the node."""
        moving = [
            user
            for user in self._users
            if user.place in {FOLLOWER, FAILING}
            or (user.place == BALANCER and self._chance.random() < 0.8)
        ]
        for user in moving:
            await self._close(user)
        self._balancer.only = now.node
        async with asyncio.TaskGroup() as tasks:
            for user in self._users:
                if not user.is_open and user.habit != NEW:
                    # With a request, since a pool connects only then.
                    tasks.create_task(self._step(user, user.workers[0], now))
        self._balancer.only = None

    @asynccontextmanager
    async def _inject(self, now: Round):
        node, kind = self._cluster.nodes[now.node], now.fault.kind
        self._clocks.change(*CLOCKS[now.fault.clocks])
        if not now.fault.is_sudden:
            await self._withhold_replies(now)
        if kind in {"partition", "blip"}:
            self._links.cut((now.node, "in"), (now.node, "out"))
        elif kind == "freeze":
            node.signal(signal.SIGSTOP)
        else:
            node.signal(signal.SIGTERM if kind == "stop" else signal.SIGKILL)
        if kind == "blip":
            await asyncio.to_thread(self._cluster.wait_for_leader, but=now.node)
        if kind != "partition":
            self._links.cut()
        if kind in ENDS_PROCESS:
            await asyncio.to_thread(node.wait)
        if kind == "restart":
            self._start(now.node)
        yield
        if kind == "partition":
            self._links.cut()
        elif kind == "freeze":
            node.signal(signal.SIGCONT)
        elif kind in {"kill", "stop"}:
            self._start(now.node)

    async def _withhold_replies(self, now: Round) -> None:
        """Leave writes that are applied and unanswered, as a sudden fault rarely does."""
        if now.fault.kind in ENDS_PROCESS:
            self._balancer.lose_replies(now.node)
        # Writes gather at the node. They then reach the others, whose answers do not arrive.
        for direction in ("out", "in"):
            self._links.cut((now.node, direction))
            await asyncio.sleep(LOSS_SECONDS * self._chance.uniform(0.5, 1.5))

    async def _wait_for(self, users: list[User], count: int) -> None:
        """Wait until each worker has had so many more requests succeed."""
        goals = {
            worker: (user, self._progress[worker] + count)
            for user in users
            for worker in user.workers
        }
        end = real_time() + STALL_SECONDS_MAX
        while late := {str(user) for w, (user, goal) in goals.items() if self._progress[w] < goal}:
            if real_time() > end:
                self._violate("no progress", "; ".join(sorted(late)))
                return
            await asyncio.sleep(0.02)

    async def _work(self, user: User, worker: Worker, now: Round) -> None:
        if user.habit != STEADY:
            await now.has_begun.wait()
            await asyncio.sleep(worker.chance.uniform(0, LATE_SECONDS))
        # The others stay idle until the next fault, once they have shown their progress.
        goal = self._progress[worker] + 2
        while not now.is_over and (user.habit == STEADY or self._progress[worker] < goal):
            await self._step(user, worker, now)
            if user.habit == STEADY or not user.is_open:
                await asyncio.sleep(worker.chance.uniform(0, now.pause_seconds))
        if user.habit == NEW:
            await self._close(user)

    async def _step(self, user: User, worker: Worker, now: Round) -> None:
        if user.is_open or await self._open(user, now):
            await self._send(user, worker, now)

    async def _open(self, user: User, now: Round) -> bool:
        ports, chance = self._ports[user.client.protocol], user.workers[0].chance
        if user.place == ALL:
            # The failing node comes first.
            targets = [ports[name] for name in sorted(NODES, key=now.node.__ne__)]
        elif user.place == BALANCER:
            targets = [self._balancer.address[1]]
        else:
            is_first = user.place == FAILING and not user.node
            user.node = now.node if is_first else chance.choice(now.followers)
            targets = [ports[user.node]]
        failure = await user.client.open(targets)
        user.is_open = failure is None
        if failure is not None:
            self._judge(
                user, now, "connect", failure, is_between_writes=False, is_near_restart=False
            )
            await user.client.close()
        return user.is_open

    async def _close(self, user: User) -> None:
        await user.client.close()
        user.is_open, user.node = False, ""

    async def _send(self, user: User, worker: Worker, now: Round) -> None:
        request, began, sent_at = worker.choose(), real_time(), time.monotonic()
        self.counts["clients"][str(user)] += 1
        self.counts["requests"][f"{user.client.name}: {request.name}"] += 1
        try:
            results = await worker.send(request)
        except WrongResultError as error:
            self._violate("wrong result", f"{user}: {request.name}: {error}")
            return
        if user.place != FAILING:
            now.slowest = max(now.slowest, (real_time() - began, f"{user}: {request.name}"))
        failures = {}
        for position, (call, outcome) in enumerate(results):
            if isinstance(outcome, Failure):
                has_written_later = any(
                    later.is_write and not isinstance(its, Failure)
                    for later, its in results[position:]
                )
                follows_write = any(earlier.is_write for earlier, _ in results[:position])
                failures[outcome] = not call.is_write and follows_write and has_written_later
        self._progress[worker] += not failures
        for failure, is_between_writes in failures.items():
            is_near_restart = sent_at < self._restarted_at + RESTART_SECONDS
            self._judge(
                user,
                now,
                request.name,
                failure,
                is_between_writes=is_between_writes,
                is_near_restart=is_near_restart,
            )
        if any(failure.name == CONNECTION_LOST for failure in failures):
            await user.client.close()
            user.is_open = False

    def _judge(self, user: User, now: Round, what: str, failure: Failure, **facts: bool) -> None:
        if excuse := find_excuse(user, now, failure, **facts):
            self.counts["errors"][f"{user.client.name}: {failure.name} ({excuse})"] += 1
        else:
            self._violate("unlisted error", f"{user}: {what}: {failure.name}: {failure.text}")

    def _violate(self, kind: str, text: str) -> None:
        self.counts["errors"][kind.upper()] += 1
        self.violations.append(f"fault {self.counts['faults'].total()}: {kind}: {text}")
        say(f"  {kind}: {text}")

    def check_keys(self) -> None:
        """Compare each key that was ever written, on each node, with what its worker expects."""
        hashes = [name for name in self._keys if name.endswith("/hash")]
        for node, port in self._ports["resp"].items():
            with redis.Redis(HOST, port, password=self._cluster.password) as client:
                for name in hashes:
                    self._check_key(node, name, client.hget(name, "n"))
        names = list(self._keys.keys() - hashes)
        for node, first in itertools.product(NODES, range(0, len(names), READ_KEYS)):
            chunk = names[first : first + READ_KEYS]
            with self._cluster.admin(node) as client:
                replies = client.ask_all([Read((name.encode(),)) for name in chunk])
            for name, reply in zip(chunk, replies, strict=True):
                self._check_key(node, name, reply.items[0].value)

    def _check_key(self, node: str, name: str, value: bytes | None) -> None:
        found, possible = number_of(value), self._keys[name].possible
        if found not in possible:
            self._violate("wrong result", f"{node} has {name} = {found}, not {possible}")

    def summarize(self) -> None:
        for title, counts in self.counts.items():
            say(f"{title}: {counts.total()}")
            for name, count in sorted(counts.items()):
                say(f"{count:9} {name}")


def say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


async def run_trial(directory: Path, clocks: OwnClocks) -> list[str]:
    # Each blocking call takes a thread.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(64))
    async with AsyncExitStack() as stack:
        trial, end = Trial(directory, stack, clocks), real_time() + 60 * MINUTES
        stack.callback(trial.summarize)
        for fault in FAULTS:
            await trial.suffer(fault)
        while real_time() < end:
            await trial.suffer(trial.choose_fault())
        await trial.settle()
        await asyncio.to_thread(trial.check_keys)
    return trial.violations


def test_no_client_gets_a_wrong_result_or_an_error_that_the_manual_lacks(tmp_path, monkeypatch):
    say(f"\nseed {SEED}")
    violations = asyncio.run(run_trial(tmp_path, OwnClocks(monkeypatch)))
    assert not violations, "\n".join(violations)
