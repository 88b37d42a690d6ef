"""Followers of a simulated cluster that serve clients, and clients that stay with one node."""

from __future__ import annotations

import asyncio
import random
from collections import Counter, deque
from itertools import pairwise
from math import inf
from types import SimpleNamespace

import msgspec

from support.simulated_cluster import BROKEN_DISK, KEYS, simulate
from vaylix_node.internal.network.stream import encode_frame
from vaylix_protocol import ErrorReply
from vaylix_server.cluster.forwarding.admission import LeaderAdmission
from vaylix_server.cluster.forwarding.wiring import Forwarding
from vaylix_server.cluster.messages import Forward, ForwardReply
from vaylix_server.cluster.origins import Origins
from vaylix_server.limits.maintenance import Maintenance
from vaylix_server.limits.memory import MemoryLimit
from vaylix_server.limits.quotas import Limits
from vaylix_server.settings import Settings
from vaylix_server.state.outcomes import CACHE_BYTES_MAX, OutcomeCache, Question
from vaylix_server.telemetry.metrics import Metrics
from vaylix_server.write.not_executed import OUT_OF_ORDER
from vaylix_server.write.run import Run
from vaylix_storage import commands as log
from vaylix_storage.operations import is_write


def request_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


class Connection:
    """Submits runs as a served session does, and checks that they are answered in order.

    With `recovers` it has an origin. Its requests have the ids `request_id(0)`, `request_id(1)` ...
    """

    def __init__(self, node, *, recovers: bool = False) -> None:
        self._origins = node.origins
        self.origin = node.origins.new() if recovers else None
        self.request_count = 0
        self._index = node.machine.last_applied
        self._path = node.forwarding.forwarder.path
        self._waiting = deque()

    def ask(self, *commands, deadline: float = inf) -> asyncio.Future:
        """Submit one run; the result is a list with the outcome of each command."""
        run = Run(self, "")
        # A compiled `Run` reads the real clock.
        run.started = asyncio.get_running_loop().time()
        for command in commands:
            if is_write(command):
                run.add_write(request_id(self.request_count), command, 10)
            else:
                run.add_read(request_id(self.request_count), command)
            self.request_count += 1
        run.deadline = deadline
        if self.origin is not None:
            run.origin = self.origin = self._origins.of_run(self.origin, run)
        self._waiting.append((run, future := asyncio.get_running_loop().create_future()))
        self._path.submit(run)
        return future

    def recover_at(self, judge, first: int = 0, user: str = ""):
        """Ask a node about the requests from that one on, with the position of the hello."""
        return judge.origins.recover(
            Question(self.origin.name, request_id(first), self._index), user
        )

    def settle(self, run, results) -> None:
        first, future = self._waiting.popleft()
        assert first is run, "runs are answered out of order"
        assert len(results) == run.count
        if not future.done():
            future.set_result(list(results))

    def fail(self, run, reply) -> None:
        if run.logged_count:
            for waiting, _ in self._waiting:
                waiting.is_pipeline_aborted = True
        self.settle(run, [reply if is_write(each) else OUT_OF_ORDER for each in run.commands])

    def flush(self) -> None:
        """Nothing is buffered."""


class Serving:
    """Gives every node of a world both ends of forwarding, over links that lose messages."""

    def __init__(self, world, cache_bytes: int = CACHE_BYTES_MAX) -> None:
        self._cache_bytes = cache_bytes
        self._world = world
        self._chance = random.Random(f"{world.seed} forwarding")
        # Whether a message for a node is lost; whether its link refuses to take it.
        self.drops = lambda _name, _message: False
        self.refuses = lambda _name, _message: False
        self.sent: list[Forward | ForwardReply] = []
        self.counts = Counter()
        self._arrivals: dict[tuple[str, str], float] = {}
        self._bursts: list[list[SimpleNamespace]] = []
        world.on_start = self._attach
        world.clocks.ask = self._ask_any
        for node in world.nodes.values():
            self._attach(node)

    def _attach(self, node) -> None:
        world, driver = self._world, node.driver
        settings = Settings(replication_ack_timeout_ms=round(1000 * world.ack_timeout_seconds))
        node.metrics, machine = Metrics(), node.machine
        machine.outcomes = OutcomeCache(driver.status.now, machine.last_applied, self._cache_bytes)
        node.forwarding = Forwarding(
            settings,
            driver=driver,
            machine=node.machine,
            write_path=node.path,
            admission=LeaderAdmission(
                Limits.of(settings),
                access=node.machine.access,
                maintenance=Maintenance(None),
                memory=MemoryLimit(None, node.machine.keyspace, node.problems, int),
                write_path=node.path,
            ),
            links=SimpleNamespace(
                can_forward=lambda name: world.nodes[name].driver is not None,
                forward=lambda name, message: (
                    node.driver is driver and self._send(node.name, name, message)
                ),
            ),
            metrics=node.metrics,
        )
        node.origins = Origins(machine, node.forwarding.forwarder.path, lambda: "sim")

    def _send(self, sender: str, name: str, message) -> bool:
        world, chance, loop = self._world, self._chance, asyncio.get_running_loop()
        if world.nodes[name].driver is None or self.refuses(name, message):
            return False
        self.sent.append(message)
        if (sender, name) in world.cut or chance.random() < world.loss or self.drops(name, message):
            return True
        # In order, as on one connection; rarely late, as on one that has been replaced.
        at = max(self._arrivals.get((sender, name), 0), loop.time() + chance.uniform(0.0002, 0.003))
        self._arrivals[sender, name] = at + 1e-6
        if chance.random() < world.loss / 2:
            at += chance.expovariate(1)
        body = encode_frame(message)[9:]
        loop.call_at(
            at, self.deliver, sender, name, msgspec.msgpack.decode(body, type=type(message))
        )
        return True

    def deliver(self, sender: str, name: str, message) -> None:
        node = self._world.nodes[name]
        if node.driver is not None:
            end = (
                node.forwarding.receiver
                if isinstance(message, Forward)
                else node.forwarding.forwarder
            )
            end.receive(sender, message)

    async def _ask_any(self, command):
        node = self._chance.choice(list(self._world.nodes.values()))
        if node.driver is None:
            return None
        try:
            results = await asyncio.wait_for(Connection(node).ask(command), 2)
        except TimeoutError:
            return None
        return None if isinstance(results[0], ErrorReply) else results

    async def client(self, number: int) -> None:
        """Pipeline reads and writes on one node for as long as it runs, whatever its role."""
        world, chance = self._world, self._chance
        driver = node = connection = None
        while not world.is_over:
            await asyncio.sleep(chance.expovariate(12))
            if driver is None or node.driver is not driver or chance.random() < 0.02:
                node = world.nodes[chance.choice(world.names)]
                driver, connection = node.driver, Connection(node)
                continue
            burst, answers = [], []
            self._bursts.append(burst)
            for _ in range(chance.randint(1, 4)):
                if node.driver is driver and not any(answer.done() for answer in answers):
                    answers.append(self._submit(node, connection, number, burst))
                    await asyncio.sleep(chance.choice((0, 0.001, 0.005)))
            deadline = asyncio.get_running_loop().time() + 2 * world.ack_timeout_seconds + 1
            while node.driver is driver and not all(answer.done() for answer in answers):
                assert asyncio.get_running_loop().time() < deadline, (
                    "a request has no reply in time"
                )
                await asyncio.wait(answers, timeout=0.2)

    def _submit(self, node, connection, number: int, burst: list) -> asyncio.Future:
        world, chance, loop = self._world, self._chance, asyncio.get_running_loop()
        driver, operations, commands = node.driver, [], []
        for _ in range(chance.choice((1, 1, 2, 3))):
            key = chance.choice(KEYS)
            value = b"s%d:%d" % (number, len(world.history)) if chance.random() < 0.5 else None
            commands.append(log.Get(key) if value is None else log.Set(key, value))
            operations.append(
                SimpleNamespace(key=key, written=value, read=None, begin=loop.time(), end=None)
            )
            world.history.append(operations[-1])
        burst += operations

        def record(answer) -> None:
            if node.driver is not driver:
                return
            role = "follower" if driver.is_following.is_set() else "leader"
            for operation, outcome in zip(operations, answer.result(), strict=True):
                if not isinstance(outcome, ErrorReply):
                    operation.end = loop.time()
                    operation.read = outcome if isinstance(outcome, bytes) else None
                    self.counts[role, "read" if operation.written is None else "write"] += 1
                    continue
                assert outcome.code in {"SRV-035", "SRV-037", *BROKEN_DISK}, outcome
                self.counts[outcome.code] += 1
                if outcome.code == "SRV-037":
                    operation.never = True

        answer = connection.ask(*commands)
        answer.add_done_callback(record)
        return answer

    def check(self) -> None:
        """Check that what a connection has pipelined has happened in order, and skips nothing."""
        positions = self._world.positions
        for burst in self._bursts:
            written = [positions.get(each.written) for each in burst if each.written is not None]
            for first, second in pairwise(written):
                assert second is None or first is not None, "a write was applied after an abort"
                assert second is None or first < second, "writes were reordered"
            for at, read in enumerate(burst):
                if read.written is None and read.end is not None:
                    self._check_read(positions.get(read.read, 0), burst[:at], burst[at:], read.key)

    def _check_read(self, seen: int, earlier: list, later: list, key: bytes) -> None:
        positions = self._world.positions
        for write in earlier:
            if write.key == key and write.written is not None and write.end is not None:
                assert seen >= positions[write.written], "a read has missed a write before it"
        for write in later:
            if write.key == key and write.written in positions:
                assert seen < positions[write.written], "a read has seen a write behind it"


def served(scenario, cache_bytes: int = CACHE_BYTES_MAX, **options) -> None:
    """Run `scenario(world, serving, leader, follower, third)` in a cluster without faults."""

    async def begin(world):
        serving = Serving(world, cache_bytes)
        await world.heal()
        nodes = sorted(
            world.nodes.values(), key=lambda node: not node.driver.status.is_active_leader
        )
        await scenario(world, serving, *nodes)

    simulate(begin, **options)


def now() -> float:
    return asyncio.get_running_loop().time()


def codes(*outcomes) -> list:
    return [getattr(each, "code", each) for results in outcomes for each in results]
