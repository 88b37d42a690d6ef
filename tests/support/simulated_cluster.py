"""The driver of the server in a simulated cluster: disks, network and clocks obey a seed.

Each node has its log on a simulated disk, its state machine and its write path, as in a server;
only sockets and sessions are missing. Time is that of the event loop, which jumps to the next
event.
"""

from __future__ import annotations

import asyncio
import random
import selectors
from contextlib import closing, suppress
from types import SimpleNamespace
from unittest import mock

from support.native_runs import hold_natively, results_of
from support.simulated_clocks import Clocks
from support.simulated_disks import DATA, DiskFaults, Journal, limit_space
from vaylix_node.internal.members.state import ClusterState, StoredMember
from vaylix_node.internal.monitors.disks import DiskWatch
from vaylix_node.internal.options import Options
from vaylix_node.internal.raft.clock import ClusterClock
from vaylix_node.internal.raft.driver import Driver, Start
from vaylix_node.internal.raft.log import HistoryInTheWayError
from vaylix_node.internal.raft.observer import Observer
from vaylix_protocol import ErrorReply
from vaylix_replication import Join, Leave, decode_message, encode_message
from vaylix_replication.errors import RefusedError
from vaylix_replication.testing.simulation.linearizability import Interval, is_linearizable
from vaylix_server.builtin.ack_modes import replaceable_ack_modes
from vaylix_server.cluster.dialect import TERMS
from vaylix_server.cluster.events import Events
from vaylix_server.cluster.persister import ClusterPersister
from vaylix_server.state.machine import SEMANTICS_VERSION, describe_batch
from vaylix_server.state.recovery import replay, restore
from vaylix_server.state.sections import StateSnapshot
from vaylix_server.telemetry.metrics import Metrics
from vaylix_server.telemetry.problems import Problems
from vaylix_server.write import run as run_module
from vaylix_server.write.pacer import Pacer
from vaylix_server.write.run import FutureOwner, Run
from vaylix_server.write.write_path import WritePath
from vaylix_storage import BatchKind, Engine, EngineOptions, RetentionPolicy
from vaylix_storage import commands as log
from vaylix_storage.backend import wal_storage
from vaylix_storage.errors import StorageError
from vaylix_storage.testing import MemoryVfs, SimulatedCrash, Survival, counting_random_bytes

KEYS = (b"a", b"b", b"c")
YEAR_MS = 365 * 24 * 3600 * 1000
# In doubt, and never written.
BROKEN_DISK = ("ENG-002", "SRV-005")
OPTIONS = Options(
    program="1.0",
    oldest_release=(1, 0),
    semantics_version=SEMANTICS_VERSION,
    heartbeat_ms=300,
    election_min_ms=1500,
    election_max_ms=3000,
)


class _Owner:
    """Wraps `FutureOwner`: a compiled class cannot be subclassed."""

    def __init__(self):
        self._owner = owner = FutureOwner()
        self.outcome, self.fail, self.flush = owner.outcome, owner.fail, owner.flush

    def settle(self, run, results):
        self._owner.settle(run, results_of(run, results))


class Leaping(selectors.SelectSelector):
    """Waits for nothing: the time it was to wait has passed when it returns."""

    now = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "everything waits, and nothing is due"
        self.now += timeout
        return []


class Loop(asyncio.SelectorEventLoop):
    """An event loop whose time is made of what it would have waited."""

    def __init__(self) -> None:
        self.leaping = Leaping()
        super().__init__(self.leaping)

    def time(self):
        return self.leaping.now


class Disk:
    """Does work after a while, unless the machine crashes before."""

    def __init__(self, world, node) -> None:
        self._world = world
        self._node = node
        self._waiting = []
        self._is_lost = False

    def submit(self, work, done) -> None:
        self._waiting.append((work, done))
        if len(self._waiting) == 1:
            self._schedule()

    def write(self, work, done, _size_bytes, **_) -> None:
        self.submit(work, done)

    def _schedule(self) -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(self._world.chance.expovariate(500), self._do, loop.time())

    def _do(self, begun_at: float) -> None:
        if self._is_lost:
            return
        loop = asyncio.get_running_loop()
        if loop.time() - begun_at < self._node.sync_seconds:
            loop.call_later(0.02, self._do, begun_at)
            return
        work, done = self._waiting[0]
        try:
            outcome = work()
        except (OSError, StorageError, HistoryInTheWayError) as error:
            outcome = error
        self._waiting.pop(0)
        if self._waiting:
            self._schedule()
        done(outcome)

    def crash(self, vfs) -> None:
        """Lose what waits, but perhaps the beginning of the first task."""
        self._is_lost = True
        if self._waiting and self._world.chance.random() < 0.7:
            vfs.crash_at(vfs.call_count + self._world.chance.randint(1, 6))
            with suppress(SimulatedCrash, StorageError, HistoryInTheWayError):
                self._waiting[0][0]()

    def close(self) -> None:
        """Nothing is to be stopped."""


class Node(Observer):
    """A server without sockets, which can crash and start again."""

    def __init__(self, world, name: str, clock_offset_ms: int) -> None:
        self._world = world
        self.name = name
        self.clock_offset_ms = clock_offset_ms
        self.vfs = MemoryVfs()
        # The calls of the disk that are to fail. A node that is cut off makes them much later.
        self._failing_calls = []
        # How long each task of the disk takes at least.
        self.sync_seconds = 0.0
        self.journal = Journal()
        self.driver = None
        self.start()

    def wall_ms(self) -> int:
        now_ms = int(asyncio.get_running_loop().time() * 1000)
        return 1_700_000_000_000 + now_ms + self.clock_offset_ms

    def start(self) -> None:
        world = self._world
        # A scenario may add these after each start.
        self.forwarding = self.election_log = None
        engine = Engine.open(
            DATA,
            vfs=self.vfs,
            options=EngineOptions(
                segment_bytes_max=4096,
                keeps_history=True,
                releases_history=True,
                # What a node lacks that was down for long is gone: it gets a snapshot.
                retention=RetentionPolicy(
                    segments_max=1, snapshots_max=1, follower_bytes_max=20_000
                ),
            ),
            now_ms=self.wall_ms(),
            random_bytes=counting_random_bytes(world.chance.getrandbits(30)),
        )
        self.storage = wal_storage(engine)
        self.storage.keep_log_from(1)
        self.machine = restore(self.storage)
        advance = self.machine.advance
        self.machine.advance = lambda batch: (world.note(batch), advance(batch))
        replay(self.storage, self.machine, self.storage.group_log.hard_state.commit)
        replace_with = self.machine.replace_with
        self.machine.replace_with = lambda state: (world.note_snapshot(), replace_with(state))
        self.disk = Disk(world, self)
        loop = asyncio.get_running_loop()
        clock = ClusterClock(wall_ms=self.wall_ms, elapsed_ms=lambda: int(loop.time() * 1000))
        for other in world.names:
            if other != self.name:
                offset = world.offsets[other] - self.clock_offset_ms
                clock.observe(other, self.wall_ms() + offset)
        self.driver = driver = Driver(
            OPTIONS,
            storage=self.storage,
            start=Start(self.machine.last_applied, self.machine.restored_entry),
            machine=self,
            send=lambda messages: world.send(self, driver, messages),
            disk=self.disk,
            clock=clock,
            draw=world.chance.randint,
            now=loop.time,
        )
        self._persister = ClusterPersister(
            driver, self.storage, ack_timeout_seconds=world.ack_timeout_seconds
        )
        self.path = WritePath(
            machine=self.machine,
            clock=clock,
            persister=self._persister,
            pacer=Pacer(),
            ack_mode=replaceable_ack_modes()[world.ack_mode],
            metrics=Metrics(),
            on_failure=self._on_failure,
            read_index=self.driver.read_index,
            read_timeout_seconds=3,
        )
        self.problems = Problems(self.journal, Metrics())
        events = Events(self.journal, None, self.problems)
        self._disks = DiskWatch(driver, events, TERMS, self._replace_snapshot)
        driver.add_observers(self, self._persister)
        driver.join(world.state(self.name))
        self.machine.describe_entry = driver.describe_entry
        world.on_start(self)

    def apply(self, batch) -> None:
        self.path.committed(batch)

    def restore(self):
        return self._persister.restore()

    def find_shortage(self, _size_bytes, _item_count) -> None:
        return None

    def on_tick(self) -> None:
        self._disks.tick()
        if self.election_log is not None:
            self.election_log.tick()
        if self.forwarding is not None:
            self.forwarding.on_tick()

    def on_progress(self) -> None:
        if self.forwarding is not None:
            self.forwarding.on_progress()

    def on_step_down(self) -> None:
        if self.forwarding is not None:
            self.forwarding.on_step_down()

    def on_diverged_peer(self, node_id) -> None:
        self._disks.note_diverged(node_id)

    def on_stopped(self, _failure) -> None:
        self._disks.end()

    def ask(self, command) -> asyncio.Future:
        """Submit a command as a session does."""
        owner = _Owner()
        run = Run(owner, "")
        hold_natively(run, [command])
        self.path.submit(run)
        return owner.outcome

    def _replace_snapshot(self) -> None:
        assert self._world.expects_damage, self.problems.reason
        self._saving = asyncio.ensure_future(self._world.save(self))

    def _on_failure(self, reason: str) -> None:
        """Restart a node whose disk has failed, as an operator does; nothing else may fail."""
        if self.driver.status.has_diverged and self._world.expects_damage:
            return
        is_full = self.vfs.capacity_bytes is not None and "no space left" in reason
        is_injected = any(f"call {call} failed" in reason for call in self._failing_calls)
        if not is_injected and not is_full:
            self._world.fail(AssertionError(f"{self.name}: {reason}"))
        self._world.failed_disks += 1
        asyncio.get_running_loop().call_later(1.0, self._restart, self.driver)

    def _restart(self, driver) -> None:
        if driver is self.driver:
            self.crash()
            self.start()

    def fail_disk(self, calls_max: int = 4) -> None:
        """Let one of the next calls of the disk fail."""
        self._failing_calls.append(self.vfs.call_count + self._world.chance.randint(1, calls_max))
        self.vfs.fail_at(self._failing_calls[-1])

    def crash(self) -> None:
        self.driver.stop()
        self.driver = None
        self.disk.crash(self.vfs)
        limit_space(self, None)
        chance = self._world.chance
        self.vfs.power_cut(chance.choice(list(Survival)), chance.choice(list(Survival)))

    async def take_snapshot(self) -> None:
        """Take one of the present state, as a server does now and then."""
        driver = self.driver
        current = self.storage.snapshots.current
        if self.machine.last_applied <= (0 if current is None else current.index):
            return
        snapshot = StateSnapshot(self.machine, created_at_ms=self.wall_ms())
        with closing(snapshot):
            sink = self.storage.snapshots.create(snapshot.meta)
            name = None
            while (chunk := snapshot.next_chunk()) is not None:
                section, plain, count = chunk
                if section != name:
                    sink.begin_section(name := section)
                if plain:
                    sink.add(plain, count)
            sink.finish()
        if driver is self.driver:
            self.storage.keep_log_from(max(1, self._world.find_min_match_index()))
            snapshots = self.storage.snapshots
            await driver.between_batches(lambda: snapshots.commit(self.wall_ms()))
            driver.compact_before(self.storage.group_snapshots.removes_before)
            await driver.between_batches(snapshots.prune)
            self._world.shortened_logs += self.storage.log.first_index > 1


class World:
    """Nodes, the network between them, and all operations of clients."""

    def __init__(self, seed: int, count: int, ack_timeout_seconds: float, ack_mode: str) -> None:
        self.ack_mode = ack_mode
        self.ack_timeout_seconds = ack_timeout_seconds
        self.seed = seed
        self.chance = random.Random(seed)
        self.names = [f"n{number}" for number in range(count)]
        self.initial_members = tuple(self.names)
        self.changes = 0
        self.clocks = Clocks(self, seed)
        self.disks = DiskFaults(self, seed)
        # Whether a snapshot may be unreadable, and histories may diverge.
        self.expects_damage = False
        # One clock is a year ahead or behind, all others differ by seconds.
        self.offsets = {name: self.clocks.draw_offset_ms() for name in self.names}
        self.offsets[self.chance.choice(self.names)] += self.chance.choice((-YEAR_MS, YEAR_MS))
        self.cut: set[tuple[str, str]] = set()
        self.loss = 0.02
        # Whether a message for a node is lost, besides.
        self.drops = lambda _name, _message: False
        self.history: list[SimpleNamespace] = []
        # By value: where each write that was committed stands in the log.
        self.positions: dict[bytes, int] = {}
        self.is_over = False
        self.failed_disks = 0
        self.min_match_index = 0
        self.shortened_logs = 0
        self.installed_snapshots = 0
        self.led: dict[int, str] = {}
        self.failure = asyncio.get_running_loop().create_future()
        # Called with each node that has started.
        self.on_start = lambda _node: None
        self.nodes = {}
        for name in self.initial_members:
            self.nodes[name] = Node(self, name, self.offsets[name])

    def fail(self, error: BaseException) -> None:
        """End the simulation with the first thing that went wrong."""
        if not self.failure.done():
            self.failure.set_exception(error)

    def find_min_match_index(self) -> int:
        """Return the highest index that a leader has seen on every member."""
        for node in self.nodes.values():
            if node.driver is not None:
                self.min_match_index = max(self.min_match_index, node.driver.status.min_match_index)
        return self.min_match_index

    def note(self, batch) -> None:
        """Note where each write stands; all nodes must agree on that."""
        if batch.kind == BatchKind.KEYSPACE:
            for offset, command in enumerate(describe_batch(batch)):
                position = 2 * (batch.first_index + offset)
                if isinstance(command, log.Set):
                    assert self.positions.setdefault(command.value, position) == position, (
                        "logs have diverged"
                    )

    def note_snapshot(self) -> None:
        self.installed_snapshots += 1

    def state(self, name: str) -> ClusterState:
        initial_members = tuple(
            StoredMember(each, f"{each}:1", f"dir-{each}") for each in self.initial_members
        )
        return ClusterState(
            cluster_name="sim",
            cluster_id="sim",
            secret=bytes(32),
            node_id=name,
            members=initial_members
            if name in self.initial_members
            else (*initial_members, StoredMember(name, f"{name}:1", f"dir-{name}")),
            # The log of a node that comes later begins without members.
            initial_members=None if name in self.initial_members else (),
        )

    def send(self, source, driver, messages) -> None:
        loop, chance = asyncio.get_running_loop(), self.chance
        if source.driver is not driver:
            return
        for name, message in messages:
            if (source.name, name) not in self.cut and chance.random() >= self.loss:
                delay = chance.uniform(0.0002, 0.003) * (30 if chance.random() < 0.01 else 1)
                loop.call_later(delay, self._deliver, name, encode_message(message))

    def _deliver(self, name, data) -> None:
        driver = self.nodes[name].driver
        message = decode_message(data)
        if driver is not None and not self.drops(name, message):
            self.clocks.deliver(driver, message)
            status = driver.status.raft
            if status.role.name == "LEADER":
                assert self.led.setdefault(status.term, name) == name, "two leaders in a term"

    async def client(self, number: int) -> None:
        """Write and read one key after the other, and follow the leader."""
        chance, loop, sequence = self.chance, asyncio.get_running_loop(), 0
        target = chance.choice(self.names)
        while not self.is_over:
            await asyncio.sleep(chance.expovariate(30))
            node = self.nodes[target]
            if node.driver is None:
                target = chance.choice(self.names)
                continue
            sequence += 1
            key = chance.choice(KEYS)
            value = b"%d:%d" % (number, sequence) if chance.random() < 0.5 else None
            operation = SimpleNamespace(key=key, written=value, read=None, begin=loop.time())
            operation.end = None
            try:
                async with asyncio.timeout(2):
                    outcome = await node.ask(log.Get(key) if value is None else log.Set(key, value))
            except TimeoutError:
                outcome = None
            if isinstance(outcome, ErrorReply):
                assert outcome.code in {"SRV-035", "SRV-037", *BROKEN_DISK}, outcome
                leader = node.driver.status.leader if node.driver else None
                target = leader[0] if leader else chance.choice(self.names)
            if outcome is None:
                target = chance.choice(self.names)
            elif not isinstance(outcome, ErrorReply):
                operation.end = loop.time()
                operation.read = outcome[0] if isinstance(outcome[0], bytes) else None
            elif outcome.code == "SRV-037":
                # It has certainly not happened; the end of the run checks that.
                operation.never = True
            self.history.append(operation)

    async def inject_faults(self) -> None:
        """Let nodes crash, links be cut and snapshots be taken."""
        chance = self.chance
        if chance.random() < 0.5:
            # The others must be able to begin the log without one.
            node = self.nodes[chance.choice(self.names)]
            node.crash()
            asyncio.get_running_loop().call_later(10, self.revive, node)
        while not self.is_over:
            await asyncio.sleep(chance.uniform(0.1, 4))
            node = self.nodes[chance.choice(self.names)]
            if self.is_over:
                return
            if node.driver is None:
                node.start()
                continue
            kinds = (
                self.fail_disk,
                self.crash,
                self.cut_links,
                self.restore_links,
                self.save,
                self.hand_over,
                self.add_member,
                self.remove_member,
            )
            (fault,) = chance.choices(kinds, weights=(1, 3, 2, 2, 6, 1, 3, 2))
            await fault(node)
            if chance.random() < 0.5:
                self.clocks.step(self.nodes[chance.choice(self.names)])

    async def pause_and_report(self) -> None:
        """Pause followers, and report nodes as down: those that are, and at times others."""
        chance = random.Random(f"{self.seed} pauses")
        while not self.is_over:
            running = [node for node in self.nodes.values() if node.driver is not None]
            for node in running:
                for other in self.nodes.values():
                    if chance.random() < (0.5 if other.driver is None else 0.002):
                        node.driver.report_down(other.name)
                if chance.random() < 0.008 and node.driver.is_following.is_set():
                    node.driver.pause(ignores_messages=False)
                elif chance.random() < 0.015:
                    node.driver.resume()
            await asyncio.sleep(0.05)
        for node in self.nodes.values():
            if node.driver is not None:
                node.driver.resume()

    async def fail_disk(self, node) -> None:
        node.fail_disk()

    async def crash(self, node) -> None:
        node.crash()
        asyncio.get_running_loop().call_later(self.chance.uniform(0.1, 6), self.revive, node)

    async def cut_links(self, node) -> None:
        others = [name for name in self.names if name != node.name]
        ways = [(node.name, other) for other in others]
        back = [(other, node.name) for other in others]
        self.cut = set(self.chance.choice((ways, back, ways + back)))

    async def restore_links(self, _node) -> None:
        self.cut = set()

    async def save(self, node) -> None:
        with suppress(StorageError, OSError):
            await node.take_snapshot()

    async def hand_over(self, node) -> None:
        leader = node.driver.status.leader
        if leader and leader[0] == node.name and node.driver.status.is_active_leader:
            others = [name for name in self.names if name != node.name]
            # Not every node has a vote.
            with suppress(RefusedError):
                node.driver.transfer_to(self.chance.choice(others))

    async def add_member(self, _node) -> None:
        """Let an empty node join, at once or when the leader is ready."""
        name = f"n{len(self.names)}"
        self.offsets[name] = self.clocks.draw_offset_ms()
        self.nodes[name] = Node(self, name, self.offsets[name])
        self.names.append(name)
        await self.change(Join(name, f"{name}:1", f"dir-{name}"))

    async def remove_member(self, _node) -> None:
        voters = self.find_members()
        if len(voters) > 3:
            await self.change(Leave(self.chance.choice(voters)))

    async def change(self, change) -> None:
        for _ in range(50):
            for node in self.nodes.values():
                if node.driver is not None and node.driver.status.is_active_leader:
                    with suppress(RefusedError):
                        node.driver.change_members(change)
                        self.changes += 1
                        return
            await asyncio.sleep(0.1)

    def find_members(self) -> list[str]:
        """Return the voters that the newest leader knows."""
        statuses = [
            node.driver.status.raft for node in self.nodes.values() if node.driver is not None
        ]
        leading = [status for status in statuses if status.role.name == "LEADER"]
        if not leading:
            return []
        return list(max(leading, key=lambda status: status.term).configuration.voters)

    def revive(self, node) -> None:
        if node.driver is None:
            node.start()

    async def heal(self) -> None:
        """End all faults, and wait until all nodes have applied the same."""
        self.is_over, self.cut, self.loss = True, set(), 0.0
        self.disks.heal()
        for node in self.nodes.values():
            self.revive(node)
        async with asyncio.timeout(60):
            while True:
                await asyncio.sleep(0.2)
                members = [self.nodes[name] for name in self.find_members()]
                applied = {node.machine.last_applied for node in members}
                ends = {node.driver.status.raft.last_index for node in members}
                if len(applied | ends) == 1 and any(
                    node.driver.status.is_active_leader for node in members
                ):
                    self.members = members
                    return

    def check(self) -> None:
        """Check that histories are linearizable, and that nothing acknowledged is missing."""
        positions = self.positions
        for key in KEYS:
            intervals = [
                interval_of(operation, positions)
                for operation in self.history
                if operation.key == key and is_relevant(operation, positions)
            ]
            assert is_linearizable(intervals), f"the history of {key} has no order"
        states = {contents(node) for node in self.members}
        assert len(states) == 1, "nodes have diverged"
        end_ms = max(node.machine.last_timestamp_ms for node in self.members)
        usual_ms = 1_700_000_000_000 + asyncio.get_running_loop().time() * 1000
        assert abs(end_ms - usual_ms) < 70_000, "a clock has carried its time into the cluster"


def is_relevant(operation, positions) -> bool:
    if operation.written is None:
        return operation.end is not None
    is_there = operation.written in positions
    assert not (is_there and hasattr(operation, "never")), "what never happened has happened"
    assert is_there or operation.end is None, "an acknowledged write is missing"
    return is_there


def interval_of(operation, positions) -> Interval:
    """Return an operation on a register that holds the position in the log of its newest write."""
    end = int(1e9) if operation.end is None else int(operation.end * 1e6)
    if operation.written is not None:
        position = positions[operation.written]
        return Interval(int(operation.begin * 1e6), end, lambda _: position, position)
    position = 0 if operation.read is None else positions[operation.read]
    # None says that the read does not fit here.
    return Interval(
        int(operation.begin * 1e6),
        end,
        lambda state: state if state == position else None,
        position + 1,
    )


def contents(node) -> bytes:
    now_ms = node.machine.last_timestamp_ms
    return repr([node.machine.keyspace.table.find(key, now_ms) for key in KEYS]).encode()


def simulate(
    scenario,
    *,
    seed: int = 0,
    count: int = 3,
    ack_timeout_seconds: float = 5.0,
    ack_mode: str = "majority",
) -> World:
    """Run `scenario(world)` to its end, or to the first error anywhere in the world."""

    async def watch() -> World:
        world = World(seed, count, ack_timeout_seconds, ack_mode)
        loop.set_exception_handler(
            lambda _, context: world.fail(context.get("exception") or AssertionError(context))
        )
        run = asyncio.ensure_future(asyncio.wait_for(scenario(world), 3600))
        await asyncio.wait({run, world.failure}, return_when=asyncio.FIRST_COMPLETED)
        if world.failure.done():
            run.cancel()
            await world.failure
        await run
        return world

    with (
        closing(Loop()) as loop,
        mock.patch.object(run_module, "time", SimpleNamespace(monotonic=loop.time)),
    ):
        return loop.run_until_complete(watch())
