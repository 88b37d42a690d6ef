"""Real backup writers, retention and restores on simulated nodes, clocks and a faulty store.

The model records the state after each committed entry, and the store remembers what it deleted.
"""

from __future__ import annotations

import asyncio
import errno
import math
import random
import selectors
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

from vaylix_server.backups.continuous.catalog import Database, databases_in
from vaylix_server.backups.continuous.files import BackupFiles
from vaylix_server.backups.continuous.names import BackupKey
from vaylix_server.backups.continuous.recovery.choice import candidates
from vaylix_server.backups.continuous.recovery.fetching import RetryingFiles
from vaylix_server.backups.continuous.recovery.request import Request, UnmetError
from vaylix_server.backups.continuous.recovery.restore import read_databases, read_heads, rebuild
from vaylix_server.backups.continuous.undo.removed_keys import RemovedKeys
from vaylix_server.backups.continuous.upload.source import NodeSource
from vaylix_server.backups.continuous.upload.writer import BackupWriter
from vaylix_server.interfaces import StoredFile
from vaylix_server.state.keyspace_payload import encode_items, join_payload
from vaylix_server.state.machine import SEMANTICS_VERSION, StateMachine, encode_semantics_version
from vaylix_server.state.restore_report import RestoreReport
from vaylix_server.state.sections import StateSnapshot
from vaylix_storage import Batch, BatchKind, Keyring, Keyspace
from vaylix_storage import commands as c
from vaylix_storage.errors import StorageError
from vaylix_storage.offline.progress import no_progress
from vaylix_storage.snapshot._snapshot import SnapshotReader, SnapshotWriter
from vaylix_storage.snapshot._transfer import SnapshotSender
from vaylix_storage.testing import MemoryVfs

KEY = BackupKey(bytes(32))
# Most of the time of a run goes into the MACs of listed names.
KEY.parse = lru_cache(4096)(KEY.parse)
KEYS = (b"a", b"b", b"c")
INTERVAL, WINDOW, STALE = 15, 200, 6
LOST = "backup_history_lost"
START_MS, DAY_MS = 1_800_000_000_000, 86_400_000


class VirtualLoop(asyncio.SelectorEventLoop):
    """Jumps to its next timer instead of waiting."""

    def __init__(self) -> None:
        self.now = 1000.0
        loop = self

        class Selector(selectors.SelectSelector):
            def select(self, timeout=None) -> list:
                loop.now += timeout and timeout + 1e-6
                return []

        super().__init__(Selector())

    def time(self) -> float:
        return self.now


class Store:
    """Fails before or after a call, and damages bases. `ever` also has what was deleted."""

    def __init__(self, world) -> None:
        self._world = world
        self.files, self.ever, self.damaged = {}, {}, set()
        # The history of the calling node, and that of each file.
        self.caller, self.histories = None, {}
        self.failure_rate = self.damage_rate = self.offset_ms = 0
        self.capacity, self.uncounted = math.inf, set()
        # A plugin's store need not say that it is full.
        self.full_errno, self.refused_at = errno.ENOSPC, -math.inf
        self.backfill_seconds = self.backfill_failure_rate = 0

    def used(self) -> int:
        return sum(len(self.files[name][0]) for name in self.files.keys() - self.uncounted)

    def _may_fail(self) -> None:
        if self.failure_rate and self._world.rng.random() < self.failure_rate:
            raise OSError(errno.EIO, "the request was lost")

    def put(self, name, chunks) -> None:
        try:
            self._put(name, b"".join(chunks))
        except OSError:
            self.refused_at = self._world.loop.time()
            raise

    def _put(self, name, content) -> None:
        self._may_fail()
        is_backfill = name.endswith(".backfill")
        if is_backfill and self._world.rng.random() < self.backfill_failure_rate:
            raise OSError(errno.EIO, "the request was lost")
        if self.used() + len(content) > self.capacity:
            raise OSError(self.full_errno, "the store is full")
        # Two members may upload the same entries under one name.
        may_differ = name in self.damaged or (is_backfill and self._world.is_cluster)
        assert self.ever.get(name, content) == content or may_differ, "a name is reused"
        self.damaged.discard(name)
        if name.endswith(".base") and self._world.rng.random() < self.damage_rate:
            content = content[:-1] + bytes([content[-1] ^ 1])
            self.damaged.add(name)
        self.files[name] = content, self._world.wall_ms() + self.offset_ms
        self.ever[name], self.histories[name] = content, self.caller
        self._may_fail()

    def get(self, name):
        self._may_fail()
        if name not in self.files:
            raise FileNotFoundError(name)
        yield self.files[name][0]

    def list(self, prefix):
        self._may_fail()
        names = [name for name in self.files if name.startswith(prefix)]
        self._world.rng.shuffle(names)
        return [StoredFile(name, len(self.files[name][0]), self.files[name][1]) for name in names]

    def delete(self, name) -> None:
        self._may_fail()
        self.files.pop(name, None)
        if name.endswith(".backfill") and self._world.loop.time() - self.refused_at < 2 * WINDOW:
            # It has freed space for new writes, so its times need not stay.
            self.ever.pop(name, None)
        self._may_fail()


class Overloaded:
    """Breaks off the first download of each file. Threads read it, so it draws no random number."""

    def __init__(self, store: Store) -> None:
        self._store, self._tried = store, set()

    def get(self, name):
        content, _ = self._store.files[name]
        if name not in self._tried:
            self._tried.add(name)
            yield content[: len(content) // 2]
            raise OSError("503 Slow Down")
        yield content

    def list(self, prefix):
        return self._store.list(prefix)


def state_of(machine: StateMachine) -> dict:
    return machine.keyspace.table.entries()


class History:
    """Committed entries while the log time does not go back: a cluster, or one run of a server."""

    def __init__(self, world, batches=()) -> None:
        self._world = world
        self.batches, self.states, self.committed_at = [], [{}], [0.0]
        # Pairs of real time and log time.
        self.moments = []
        self.machine = StateMachine(Keyspace())
        for batch in batches:
            self._apply(batch)
        self._offset_ms = self.machine.last_timestamp_ms - world.real_ms()
        self.first_ms = self.last_ms = self.now_ms()

    def now_ms(self) -> int:
        world = self._world
        self._offset_ms = max(self._offset_ms, world.wall_ms() - world.real_ms())
        self.last_ms = world.real_ms() + self._offset_ms
        return self.last_ms

    def commit(self, kind: int, payload: bytes) -> None:
        index, now_ms = len(self.batches) + 1, self.now_ms()
        self._apply(
            Batch.create(
                first_index=index, count=1, term=1, kind=kind, timestamp_ms=now_ms, payload=payload
            )
        )

    def write(self, command) -> None:
        self.commit(BatchKind.KEYSPACE, join_payload(0, [("", 1)], 1, [encode_items([command])]))

    def _apply(self, batch: Batch) -> None:
        self.machine.replay(batch)
        self.batches.append(batch)
        self.states.append(state_of(self.machine))
        self.committed_at.append(self._world.loop.time())

    def removed_between(self, first_ms: int, last_ms: int) -> dict:
        """Return the last values of the keys that a period has removed for good."""
        removed = {}
        for batch, (before, after) in zip(self.batches, pairwise(self.states), strict=True):
            if first_ms <= batch.timestamp_ms <= last_ms:
                removed |= {key: entry.value for key, entry in before.items()}
                removed = {key: value for key, value in removed.items() if key not in after}
        return removed

    def state_at(self, time_ms: int) -> dict:
        return self.states[sum(batch.timestamp_ms <= time_ms for batch in self.batches)]


class Node:
    """One process, with as much of a storage and a write path as a `NodeSource` uses."""

    def __init__(self, world, directory_id: str, restored: RestoreReport | None = None) -> None:
        self._world, self._history = world, world.history
        is_member = world.is_cluster and restored is None
        if restored is not None:
            self._history = History(world, world.history.batches[: restored.sequence])
        self.node_id, self.first_index, self.size_bytes = directory_id, 1, 0
        self.machine, self.cut_off_at, self.current = StateMachine(Keyspace()), None, None
        self.log = self.group_log = self.snapshots = self.group_snapshots = self
        self.read_time_ms = self._history.now_ms
        self.suspect_entries = None
        self.follow()
        source = NodeSource(
            storage=self,
            machine=self.machine,
            write_path=self,
            snapshotter=self,
            cluster_id=lambda: "cluster" if is_member else None,
            is_current=self.is_current,
            stale_ms=lambda: 1000 * STALE if is_member else 0,
            suspect_entries=lambda: self.suspect_entries,
        )
        self.problems = {}
        problems = SimpleNamespace(
            report=self.problems.__setitem__, resolve=lambda name: self.problems.pop(name, None)
        )
        self.writer = BackupWriter(
            source,
            world.files,
            problems,
            interval_seconds=INTERVAL,
            window_seconds=WINDOW,
            restored=restored,
            run=self._run,
        )
        self.is_alive = True
        self.writer.start()

    def is_current(self) -> bool:
        return self.cut_off_at is None or self._world.loop.time() - self.cut_off_at < STALE - 1

    def follow(self) -> None:
        if self.cut_off_at is None:
            for batch in self._history.batches[self.machine.last_applied :]:
                self.machine.replay(batch)

    def write(self, command) -> None:
        self._history.write(command)
        self.follow()

    def _run(self, work):
        """Do a call after a while; that of a killed process may still arrive."""
        world = self._world
        future, delay = world.loop.create_future(), world.rng.uniform(0.01, 0.5)

        def finish() -> None:
            if not self.is_alive and (delay > 1 or world.rng.random() < 0.5):
                return
            world.store.caller = self._history
            try:
                result = work()
            except (StorageError, OSError) as error:
                if not future.done():
                    future.set_exception(error)
            except Exception as error:  # noqa: BLE001 - the writer would only report it.
                world.crashes.append(error)
            else:
                if not future.done():
                    future.set_result(result)

        if world.rng.random() < world.hang_rate:
            delay = world.rng.uniform(10, 1.5 * WINDOW)
        if getattr(work, "func", None) == world.files.put and work.args[0].is_backfill:
            delay += world.store.backfill_seconds
        world.loop.call_later(delay, finish)
        return future

    async def between_batches(self, work):
        await asyncio.sleep(0.01)
        return work()

    def read(self, first_index: int, *, last_index: int, bytes_max: int):
        del bytes_max
        return self._history.batches[first_index - 1 : min(last_index, first_index + 1)]

    async def take(self) -> None:
        """Write a snapshot under a new storage key, as after a rotation or a rewrap."""
        while self.machine.keyspace.is_being_restored:
            await asyncio.sleep(1)
        rng, state = self._world.rng, StateSnapshot(self.machine, created_at_ms=1)
        key_id, vfs, path = rng.randbytes(16), MemoryVfs(), Path("/data/snapshot")
        keyring, section = Keyring(key_id, {key_id: rng.randbytes(32)}), None
        vfs.make_directory(path.parent)
        writer = SnapshotWriter.create(path, state.meta, vfs=vfs, keyring=keyring, timeline=key_id)
        while (chunk := state.next_chunk()) is not None:
            if chunk[0] != section:
                writer.begin_section(section := chunk[0])
            writer.add(*chunk[1:])
        state.close()
        end_tag, self.current = writer.finish().end_tag, state.meta
        self.open_transfer = lambda: SnapshotSender(
            SnapshotReader.open(path, vfs=vfs, keyring=keyring, timeline=key_id), end_tag
        )

    async def end(self, timeout_seconds: float) -> None:
        """Stop; without any time, that is a kill."""
        self.is_alive = timeout_seconds > 0
        await self.writer.stop(timeout_seconds)
        self.is_alive = False


class World:
    """One run. Even seeds have a cluster, odd ones a single server."""

    def __init__(self, seed: int) -> None:
        self.rng, self.is_cluster = random.Random(seed), seed % 2 == 0
        self.loop, self.store = VirtualLoop(), Store(self)
        self.files = BackupFiles(self.store, KEY)
        self.wall_offset_ms = self.hang_rate = 0
        # Retention keeps more after a clock has gone back, so half of the runs have no such jump.
        self._signs = (1,) if seed % 4 < 2 else (1, 1, -1)
        self.crashes, self.nodes, self.foreign = [], [], set()
        self.history = History(self)
        self.histories = [self.history]

    def real_ms(self) -> int:
        return START_MS + int(1000 * self.loop.time())

    def wall_ms(self) -> int:
        return self.real_ms() + self.wall_offset_ms

    def run(self, steps: int) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._run(steps))

    async def _run(self, steps: int) -> None:
        self.history.commit(BatchKind.SEMANTICS, encode_semantics_version(SEMANTICS_VERSION))
        self.nodes = [Node(self, f"n{number}") for number in range(3 if self.is_cluster else 1)]
        for step in range(steps):
            await self._live(self.rng.choice((1, 5, 20, 60)))
            await self._disturb()
            self.check_retention()
            if step % 8 == 7:
                self.check_restores()
                self.check_requests()
        self._end_faults()
        self._write(c.RestoreCommit(bytes(16), 1))
        await self._live(5 * WINDOW)
        self.check_retention()
        self.check_restores()
        self.check_calm()
        # Each of these has an outcome that other faults would hide.
        incidents = [self._idle, self._fill_store, self._empty_store, self._look_at_copy]
        incidents += [self._interrupt_backfill, self._overfill_with_backfill]
        for incident in self.rng.sample(incidents, len(incidents)):
            await incident()
            self.check_retention()
            self.check_restores()
        self.check_requests()
        await self._leave_a_trial_running()

    def _end_faults(self) -> None:
        self.store.failure_rate = self.store.damage_rate = self.hang_rate = 0
        self.store.backfill_seconds = self.store.backfill_failure_rate = 0
        self.store.capacity, self.store.full_errno = math.inf, errno.ENOSPC
        self.store.uncounted = set()
        for node in self.nodes:
            node.cut_off_at = None

    async def _idle(self) -> None:
        before = set(self.store.ever)
        await asyncio.sleep(WINDOW)
        uploaded = {name for name in self.store.ever.keys() - before if name.endswith(".log")}
        assert len(uploaded & self.store.files.keys()) < len(uploaded) / 2, "empty pieces pile up"
        recent_ms = self.history.now_ms() - 1000 * (INTERVAL + STALE)
        spans = self.database(self.store.files).spans()
        assert any(a <= recent_ms <= b for a, b in spans), "a recent time is out of reach"

    async def _fill_store(self) -> None:
        """Refuse every file, also the first base after a start. Old files must go nonetheless."""
        store, restarts = self.store, self.rng.random() < 0.5
        await self._live(WINDOW)
        store.capacity = 0
        for node in list(self.nodes) if restarts else ():
            await self._restart(node)
        for _ in range(4):
            await self._live(WINDOW / 2)
            self.check_retention()
        if -1 not in self._signs:
            for chain in self.database(store.files).chains.values():
                assert len([*chain.routes()]) <= (2 if self.is_cluster else 1), "no space is freed"
        self._end_faults()
        await self._live(6 * INTERVAL)

    async def _empty_store(self) -> None:
        """Delete all files, and put them back after the nodes have begun new chains."""
        store = self.store
        deleted, store.files = store.files, {}
        await self._live(10 * INTERVAL)
        assert all(LOST in node.problems for node in self.nodes), "a loss is not reported"
        # As after a move to another store: numbers and uptime begin again.
        if -1 not in self._signs and self.rng.random() < 0.5:
            await self._kill_all()
            deleted, store.files = deleted | store.files, {}
            self._start_all()
            await self._live(INTERVAL)
        for name, (content, _) in deleted.items():
            store.files[name] = content, self.wall_ms() + store.offset_ms
        await self._live(WINDOW / 3)
        self.check_retention()
        self.check_restores()
        await self._live(3 * WINDOW)
        if -1 not in self._signs:
            left = self.database(deleted.keys() & store.files.keys())
            assert not left.chains, "files that were put back are kept for ever"

    async def _interrupt_backfill(self) -> None:
        """Backfills are slow or fail, and the nodes are killed. The gap closes nonetheless."""
        store = self.store
        during_ms = await self._write_without_backup()
        store.backfill_seconds, store.backfill_failure_rate = self.rng.choice(((10, 0), (0, 0.7)))
        for _ in range(2):
            self._start_all()
            await self._require_new_write(2 * INTERVAL)
            await self._kill_all()
        self._end_faults()
        self._start_all()
        await self._live(3 * INTERVAL)
        spans, end_ms = self._offered_spans(), self.history.now_ms() - 2000 * INTERVAL
        assert any(a <= during_ms and end_ms <= b for a, b in spans), "a backfill is not resumed"

    async def _overfill_with_backfill(self) -> None:
        """The store has space for new writes, but not for the entries that it lacks."""
        store = self.store
        await self._write_without_backup()
        # The pruning of older files frees no space.
        store.capacity, store.uncounted = 9000 * len(self.nodes), set(store.files)
        store.full_errno = self.rng.choice((errno.ENOSPC, errno.EDQUOT, errno.EIO))
        self._start_all()
        await asyncio.sleep(INTERVAL)
        # Larger than the space that a backfill can have left.
        value = self.rng.randbytes(2000)
        await self._require_new_write((7 if store.full_errno == errno.EIO else 2) * INTERVAL, value)
        self._write(c.Set(KEYS[0], b""))
        self._end_faults()
        await self._live(3 * INTERVAL)

    async def _write_without_backup(self) -> int:
        """Kill all nodes, and write the entries of many backfills; return a time before that."""
        await self._live(2 * INTERVAL)
        before_ms = self.history.now_ms()
        await self._kill_all()
        for _ in range(20):
            await asyncio.sleep(0.1)
            self._write(c.Set(KEYS[1], self.rng.randbytes(900)))
        self._write(c.Set(KEYS[1], b""))
        return before_ms

    async def _kill_all(self) -> None:
        for node in self.nodes:
            await node.end(0)
        await asyncio.sleep(1)

    def _start_all(self) -> None:
        self.nodes = [Node(self, node.node_id) for node in self.nodes]

    async def _require_new_write(self, seconds: float, value: bytes = b"new") -> None:
        self._write(c.Set(KEYS[0], value))
        await asyncio.sleep(seconds)
        restored = self._restore(None)
        is_there = restored is None or state_of(restored.machine) == self.history.states[-1]
        assert is_there, "a backfill delays new writes"

    async def _look_at_copy(self) -> None:
        """Run a restored copy with the URL of its original, then stop or kill it."""

        def offered() -> list[str]:
            return candidates(read_databases(self.files))

        original, copy = self.database(self.store.files), self._start_copy("copy")
        await self._live(2 * INTERVAL)
        beside = offered()
        await copy.end(self.rng.choice((0, 3)))
        await self._live(3 * INTERVAL)
        assert original.name in set(beside) & set(offered()), "a copy replaces its original"
        if -1 not in self._signs:
            assert offered() == [original.name], "a copy without a write is in the way"

    async def _leave_a_trial_running(self) -> None:
        """A restored trial takes one write, and outlives its original."""
        trial = self._start_copy("trial")
        await asyncio.sleep(INTERVAL)
        trial.write(c.Set(KEYS[0], b"probe"))
        await self._live(self.rng.choice((0, INTERVAL)))
        await asyncio.sleep(2 * INTERVAL)
        await self._kill_all()
        await asyncio.sleep(WINDOW)
        try:
            found = [self._rebuild(Request())]
        except UnmetError as unmet:
            found = map(self._rebuild, unmet.alternatives)
        states = [state_of(restored.machine) for restored in found]
        assert self.history.states[-1] in states, "a trial replaces its original"
        await trial.end(0)

    def _start_copy(self, name: str) -> Node:
        version, sequence = self.database(self.store.files).version, len(self.history.batches)
        report = RestoreReport(backup_version=version, chain="", sequence=sequence, time="")
        return Node(self, name, report)

    async def _live(self, seconds: float) -> None:
        end, is_idle = self.loop.time() + seconds, self.rng.random() < 0.2
        while self.loop.time() < end:
            await asyncio.sleep(self.rng.uniform(0, min(seconds, 20)))
            for _ in range(0 if is_idle else self.rng.choice((1, 1, 4))):
                key, value = self.rng.choice(KEYS), self.rng.randbytes(4)
                self._write(c.Set(key, value) if value[0] > 50 else c.Del((key,)))
                await asyncio.sleep(self.rng.choice((0, 0.002)))
            self.history.moments.append((self.loop.time(), self.history.now_ms()))

    def _write(self, command) -> None:
        self.history.write(command)
        for node in self.nodes:
            node.follow()

    async def _disturb(self) -> None:
        rng, store = self.rng, self.store
        node = rng.choice(self.nodes)
        match rng.randrange(13):
            case 0 | 1:
                await self._restart(node)
            case 2 if self.is_cluster:
                # A deposed leader, or a follower that is cut off.
                node.cut_off_at = self.loop.time() if node.cut_off_at is None else None
                node.follow()
            case 3:
                node.first_index = node.machine.last_applied + 1
            case 4:
                self.wall_offset_ms += rng.choice(self._signs) * rng.choice((100_000, 365 * DAY_MS))
            case 5:
                store.offset_ms += rng.choice(self._signs) * DAY_MS
            case 6:
                store.failure_rate = rng.choice((0, 0, 0.1, 0.3, 1))
            case 7:
                self.hang_rate, store.damage_rate = rng.choice(((0, 0), (0.03, 0), (0, 0.5)))
            case 8:
                self._write(c.RestoreBegin(bytes(16)))
                self._write(c.RestoreChunk(bytes(16), ((KEYS[0], rng.randbytes(4), 1, 0),)))
                await self._live(20)
                self._write(c.RestoreCommit(bytes(16), 1))
            case 9:
                self._write(c.AdvanceRevisions(DAY_MS))
            case 10:
                store.capacity = store.used() + rng.choice((0, 1000, math.inf, math.inf))
            case 11 if store.files:
                name = rng.choice(sorted(store.files))
                for foreign in (f"{name}.copy", name.replace("/0000", "/00000"), "notes"):
                    if foreign != name:
                        store.files[foreign] = b"foreign", 0
                        self.foreign.add(foreign)

    async def _restart(self, node: Node) -> None:
        """Kill or stop a node. A member may be replaced, a server may start from an old copy."""
        rng = self.rng
        await node.end(rng.choice((0, 0, 3)))
        self.nodes.remove(node)
        directory_id = node.node_id
        await asyncio.sleep(rng.choice((1, 1, 2 * WINDOW)))
        if not self.is_cluster:
            batches = self.history.batches
            kept = rng.randint(1, len(batches)) if rng.random() < 0.3 else len(batches)
            self.history = History(self, batches[:kept])
            self.histories.append(self.history)
            self._write(c.RestoreCommit(bytes(16), 2))
        elif rng.random() < 0.3:
            directory_id = rng.randbytes(4).hex()
        self.nodes.append(Node(self, directory_id))

    # The rules

    def database(self, names) -> Database:
        ever = self.store.ever
        listing = (StoredFile(name, len(ever[name]), 0) for name in names if name in ever)
        name = KEY.database("cluster" if self.is_cluster else "n0", is_cluster=self.is_cluster)
        return databases_in(listing, KEY).get(name) or Database(name, {}, "", 0)

    def check_retention(self) -> None:
        """Require all that the store would offer within the window without any retention."""
        store = self.store
        assert not self.crashes, self.crashes
        assert not any(LOST in node.problems for node in self.nodes), "a loss is reported wrongly"
        assert self.foreign <= store.files.keys(), "a foreign file was removed"
        ever, left = store.ever.keys() - store.damaged, store.files.keys() - store.damaged
        assert self._can_restore(left) or not self._can_restore(ever), "the only backup was removed"
        for history in self.histories:
            recent = [ms for real, ms in history.moments if real >= self.loop.time() - WINDOW]
            own = {name for name in ever if recent and store.histories[name] is history}
            whole, kept = self.database(own).spans(), self.database(own & left).spans()
            for ms in (ms for ms in recent if any(a <= ms <= b for a, b in whole)):
                assert any(a <= ms <= b for a, b in kept), "a time in the window was removed"

    def _offered_spans(self) -> list:
        """Return the times that `backup list` shows. Only heads bring in those of backfills."""
        store = self.store
        rate, store.failure_rate = store.failure_rate, 0
        spans = read_heads(self.files, self.database(store.files)).spans()
        store.failure_rate = rate
        return spans

    def _can_restore(self, names) -> bool:
        return self.database(names).route_to(None, 0) is not None

    def _rebuild(self, request: Request, apply=None, *, later_ms: int = 0):
        """Restore on a machine whose clock is right. No upload comes while it waits."""
        store = self.store
        rate, store.failure_rate = store.failure_rate, 0
        files = RetryingFiles(Overloaded(store) if rate else store, KEY, lambda _note: None)
        try:
            return rebuild(
                files,
                read_databases(files),
                request,
                wall_ms=lambda: self.real_ms() + later_ms,
                progress=no_progress,
                apply=apply,
            )
        finally:
            store.failure_rate = rate

    def _may_be_damaged(self) -> bool:
        return bool(self.store.damaged & self.store.files.keys())

    def _restore(self, time_ms: int | None):
        """Return the state of the original database; None where a damaged base may prevent it."""
        name = self.database(self.store.files).name
        try:
            return self._rebuild(Request(database=name, time_ms=time_ms, is_strict=False))
        except UnmetError:
            if not self._may_be_damaged():
                raise
            return None

    def _histories_at(self, restored, time_ms: int) -> list[History]:
        """A server's log time can go back at a start, and then a time occurs twice."""
        return [
            each
            for each in self.histories
            if each.first_ms - 1000 * STALE <= time_ms <= each.last_ms
            or each is self._backfilled_history(restored, time_ms)
        ]

    def _backfilled_history(self, restored, time_ms: int) -> History | None:
        """Return the history whose backfill has a time. It may be that of a copy, begun later."""
        database = restored.database
        route = database.serving(time_ms).route_to(time_ms, database.last_index)
        if route is None or time_ms <= database.chains[route.base.chain].last_piece.time_ms:
            return None
        return self.store.histories[KEY.path(route.last)]

    def check_restores(self) -> None:
        """Restore times that are offered, and hold the nodes to the lag that they report."""
        spans = self._offered_spans()
        written = [batch.timestamp_ms for each in self.histories for batch in each.batches]
        for first_ms, last_ms in self.rng.sample(spans, min(2, len(spans))):
            inside = [ms for ms in written if first_ms < ms <= last_ms] or [last_ms]
            edge_ms = self.rng.choice(inside)
            for time_ms in {first_ms, last_ms, edge_ms, max(first_ms, edge_ms - 1)}:
                if (restored := self._restore(time_ms)) is not None:
                    then = [
                        each.state_at(time_ms) for each in self._histories_at(restored, time_ms)
                    ]
                    assert state_of(restored.machine) in then, "a restore differs from the model"
        uploading = [
            node for node in self.nodes if node.writer._chain and node.writer._chain.last_piece
        ]
        if uploading and (restored := self._restore(None)) is not None:
            lag = min(node.writer.lag_seconds() for node in uploading) + 1 + STALE * self.is_cluster
            safe = sum(at < self.loop.time() - lag for at in self.history.committed_at[1:])
            assert state_of(restored.machine) in self.history.states[safe:], "the newest differs"

    def check_requests(self) -> None:
        """Each request is met exactly, or fails with alternatives that are."""
        if not (database := self.database(self.store.files)).chains:
            return
        request, end_ms = Request(database=database.name), database.end_ms
        times = [ms for each in self.histories for _, ms in each.moments[-40:]] or [end_ms]
        since_ms, time_ms = sorted(self.rng.choices(times, k=2))
        for time, since in ((time_ms, None), (time_ms, since_ms), (None, since_ms)):
            self._check_request(replace(request, time_ms=time, since_ms=since))
        if (newest := self._restore(None)) is None:
            return
        # Neither a backup of long ago nor one that ends too early may pass, or lose its last write.
        uploaded_ms = max(head.created_at_ms for head in newest.database.heads.values())
        for short, later_ms in (
            (request, uploaded_ms + DAY_MS - self.real_ms()),
            (replace(request, time_ms=max(end_ms, self.history.now_ms()) + DAY_MS), 0),
        ):
            found = self._check_request(short, later_ms)
            assert short not in found, "a restore falls short without an error"
            indexes = {restored.machine.last_applied for restored in found.values()}
            has_all = newest.machine.last_applied in indexes
            assert has_all or self._may_be_damaged(), "no line gives all that exists"

    def _check_request(self, request: Request, later_ms: int = 0) -> dict:
        """Return the results of the request, or else those of its alternatives."""
        try:
            return {request: self._deliver(request, later_ms)}
        except UnmetError as unmet:
            alternatives = unmet.alternatives
        found = {}
        for other in alternatives:
            try:
                found[other] = self._deliver(other, later_ms)
            except UnmetError:
                assert self._may_be_damaged(), "a printed line fails"
        return found

    def _deliver(self, request: Request, later_ms: int):
        since_ms = request.since_ms
        removed = RemovedKeys(b"", since_ms or 0)
        restored = self._rebuild(request, since_ms and removed.apply, later_ms=later_ms)
        time_ms, state = request.time_ms, state_of(restored.machine)
        if time_ms is None:
            assert since_ms is None, "an undo has not seen the end of its period"
            return restored
        histories = self._histories_at(restored, time_ms)
        if not any(a <= time_ms <= b for a, b in restored.database.spans()):
            # Of its very last millisecond, the backup may have only the first entries.
            histories += self._histories_at(restored, time_ms - 1)
            index = restored.machine.last_applied
            histories = [
                History(self, each.batches[:index])
                for each in histories
                if all(batch.timestamp_ms >= time_ms for batch in each.batches[index:])
            ]
        assert state in [each.state_at(time_ms) for each in histories], "a line differs"
        if since_ms is not None:
            found = {key: entry.value for key, (_, entry, _) in removed.of(restored.machine)}
            expected = [each.removed_between(since_ms, time_ms) for each in histories]
            assert found in expected, "an undo differs from the model"
        return restored

    def check_calm(self) -> None:
        """After a while without faults, the backup is current, small, and keeps tokens growing."""
        for node in self.nodes:
            assert not node.problems, node.problems
            assert node.writer.lag_seconds() <= INTERVAL, "the backup has not caught up"
        database = self.database(self.store.files)
        first_ms = database.spans()[-1].first_ms
        if -1 not in self._signs:
            assert len([*database.files()]) < len(self.nodes) * 4 * WINDOW / INTERVAL, (
                "too much is kept"
            )
        for time_ms in (None, first_ms):
            if (restored := self._restore(time_ms)) is not None:
                machine = restored.machine
                now_ms = max(self.real_ms(), machine.last_timestamp_ms)
                revision = machine.keyspace.table.next_revision(now_ms)
                assert revision > self.history.machine.keyspace.table.revision, "a token repeats"
        salts = [content[80:112] for content in self.store.ever.values()]
        assert len(set(salts)) == len(salts), "two files share a key and its nonces"
