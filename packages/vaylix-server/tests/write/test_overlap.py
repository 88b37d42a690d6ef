"""Two batches that alternate: one syncs while the loop serves the other."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from support.backends import OF_TEST, Backend, WrappedLog
from support.native_runs import hold_natively, results_of
from vaylix_node.internal.system.clock import TimeKeeper
from vaylix_node.internal.system.sync_gate import INLINE_BYTES_MAX, SyncGate
from vaylix_protocol import ErrorReply, Integer, Ok
from vaylix_server.builtin.ack_modes import vaylix_ack_modes
from vaylix_server.interfaces import StorageRequest
from vaylix_server.state.keyspace_payload import encode_items, join_payload
from vaylix_server.state.machine import StateMachine
from vaylix_server.telemetry.metrics import Metrics
from vaylix_server.testing import serve_in_memory
from vaylix_server.write.pacer import OVERLAP_COMMANDS, Pacer
from vaylix_server.write.persist import LocalPersister
from vaylix_server.write.run import Run
from vaylix_server.write.write_path import WritePath
from vaylix_storage import Answer, Batch, BatchKind, Keyspace, Result
from vaylix_storage import commands as log
from vaylix_storage.backend import LogPort, Storage, memory_storage
from vaylix_storage.errors import LogPoisonedError

# Nothing that a busy machine holds up here takes half as long as the slow one.
SLOW, QUICK = 1_000.0, 0.0001
MANY = [log.Set(b"k", b"v")] * OVERLAP_COMMANDS
OKS: list[Result] = [Answer.OK] * OVERLAP_COMMANDS


def let_pass(seconds: float) -> None:
    """Hold the loop, as the work of sessions does while a batch gathers."""
    time.sleep(seconds)


class HeldLog(WrappedLog):
    """A log whose syncs wait until the test lets them go on, or raise what it wants."""

    def __init__(self, log: LogPort) -> None:
        super().__init__(log)
        self.proceed = threading.Semaphore(0)
        self.error: Exception | None = None
        self.append_error: Exception | None = None
        self.may_append: bool | Exception = True
        self.appended_by: list[threading.Thread] = []
        self.synced_by: list[threading.Thread] = []

    @property
    def appends_at_once(self) -> bool:
        if isinstance(self.may_append, Exception):
            raise self.may_append
        return self.may_append

    def append(self, batches: Sequence[Batch]) -> None:
        self.appended_by.append(threading.current_thread())
        if self.append_error is not None:
            raise self.append_error
        self._log.append(batches)

    def sync(self) -> None:
        self.synced_by.append(threading.current_thread())
        assert self.proceed.acquire(timeout=30)
        if self.error is not None:
            raise self.error


def payload_of(command):
    return join_payload(0, [("", 1)], 1, [encode_items([command])])


class Owner:
    """A session that records its outcomes, and whether a batch was in flight just then."""

    def __init__(self, path: WritePath) -> None:
        self._path = path
        self.outcomes: list[object] = []
        self.was_persisting: list[bool] = []
        self.news = asyncio.Event()

    def submit(self, *commands: log.Command, is_single: bool = False) -> Run:
        run = Run(self, "")
        for command in commands:
            if isinstance(command, log.Get):
                run.add_read(bytes(16), command)
            else:
                run.add_write(bytes(16), command, 10)
        (self._path.submit_single if is_single else self._path.submit)(run)
        return run

    def submit_natively(self, *pairs: tuple[bytes, bytes]) -> None:
        run = Run(self, "")
        hold_natively(run, [log.Set(key, value) for key, value in pairs])
        self._path.submit(run)

    def settle(self, run: Run, results: list[Result]) -> None:
        self.was_persisting.append(bool(self._path._in_flight))
        self.outcomes.append(results_of(run, results))

    def fail(self, run: Run, reply: ErrorReply) -> None:
        del run
        self.outcomes.append(reply.code)

    def flush(self) -> None:
        self.news.set()

    async def wait_for(self, count: int) -> list[object]:
        while len(self.outcomes) < count:
            self.news.clear()
            await self.news.wait()
        return self.outcomes


class BrokenOwner(Owner):
    """A session that does not expect its results."""

    def settle(self, run: Run, results: list[Result]) -> None:
        del run, results
        raise ValueError("as the test wants it")


class Lab:
    """A write path on a held log, believing that a sync takes `sync_seconds`."""

    def __init__(self, sync_seconds: float, gate: SyncGate | None = None, read_index=None) -> None:
        storage = memory_storage()
        self.log = HeldLog(storage.log)
        mode = vaylix_ack_modes()[0]
        self.wall_ms = 1_000
        self.machine = StateMachine(storage.keyspace)
        clock = TimeKeeper(wall_ms=lambda: self.wall_ms, elapsed_ms=lambda: self.wall_ms)
        self.gate = SyncGate() if gate is None else gate
        self.gate.average_seconds = sync_seconds
        self.persister = LocalPersister(
            replace(storage, log=self.log), term=0, clock=clock, gate=self.gate
        )
        self.path = WritePath(
            machine=self.machine,
            clock=clock,
            persister=self.persister,
            pacer=Pacer(self.gate),
            ack_mode=mode,
            metrics=Metrics(),
            on_failure=lambda _: None,
            read_index=read_index,
        )

    def replayed(self) -> StateMachine:
        """Return what a restart would make of the log."""
        machine = StateMachine(Keyspace())
        for batch in self.log.read(1):
            machine.replay(batch)
        return machine

    async def begin(self, owner: Owner, *commands: log.Command) -> Run:
        """Submit the first batch and wait until it is on its way."""
        run = owner.submit(*commands)
        while not self.path._in_flight:
            await asyncio.sleep(0)
        return run


async def test_the_next_batch_starts_before_the_answers_are_made() -> None:
    lab = Lab(SLOW)
    owner = Owner(lab.path)
    await lab.begin(owner, *MANY)
    owner.submit(*MANY)
    lab.log.proceed.release(2)
    assert await owner.wait_for(2) == [OKS, OKS]
    assert owner.was_persisting == [True, False]
    lab.path.close()


@pytest.mark.parametrize(
    ("sync_seconds", "count"), [(QUICK, OVERLAP_COMMANDS), (SLOW, OVERLAP_COMMANDS - 1)]
)
async def test_what_is_not_worth_a_thread_hand_off_is_left_to_the_dispatch(
    sync_seconds: float, count: int
) -> None:
    lab = Lab(sync_seconds)
    owner = Owner(lab.path)
    await lab.begin(owner, *MANY)
    if sync_seconds == QUICK:
        # Whatever the first one takes, it is quick on average.
        lab.gate.average_seconds = -SLOW
    owner.submit(*MANY[:count])
    lab.log.proceed.release(2)
    await owner.wait_for(2)
    assert owner.was_persisting == [False, False]
    lab.path.close()


@pytest.mark.parametrize(
    ("sync_seconds", "gathered_seconds", "count", "starts"),
    [
        (0.001, 0.0006, OVERLAP_COMMANDS - 1, True),
        (0.001, 0.0006, OVERLAP_COMMANDS - 2, False),
        (SLOW, 0.01, OVERLAP_COMMANDS, False),
        (QUICK, 0.01, OVERLAP_COMMANDS, False),
    ],
)
async def test_a_batch_starts_early_once_gathering_takes_half_a_sync(
    sync_seconds: float, gathered_seconds: float, count: int, starts: bool
) -> None:
    lab = Lab(sync_seconds)
    owner = Owner(lab.path)
    owner.submit(*MANY[:count])
    assert len(lab.path._in_flight) == 0, "one run never starts by itself"
    let_pass(gathered_seconds)
    owner.submit(log.Set(b"b", b"2"))
    assert (len(lab.path._in_flight), lab.path._gatherer.command_count) == (
        (1, 0) if starts else (0, count + 1)
    )
    assert owner.outcomes == [], "nobody is called back while it submits"
    lab.log.proceed.release(2)
    assert await owner.wait_for(2) == [OKS[:count], [Answer.OK]]
    lab.path.close()


async def test_reads_that_stand_first_wait_for_the_dispatch() -> None:
    """They make no batch, and what they read is written by the batch before them."""
    lab = Lab(SLOW)
    owner = Owner(lab.path)
    await lab.begin(owner, log.Set(b"a", b"1"))
    owner.submit(log.Get(b"a"))
    owner.submit(*MANY)
    lab.log.proceed.release(2)
    assert await owner.wait_for(3) == [[Answer.OK], [b"1"], OKS]
    assert owner.was_persisting[0] is False
    lab.path.close()


async def test_nobody_sees_a_time_that_a_batch_under_way_has_not_reached() -> None:
    lab = Lab(SLOW)
    owner = Owner(lab.path)
    await lab.begin(owner, *MANY)
    lab.wall_ms = 2_000
    owner.submit(*MANY)
    assert lab.path.read_time_ms() == 1_000
    lab.log.proceed.release()
    await owner.wait_for(1)
    lab.wall_ms = 3_000
    await asyncio.sleep(0.01)  # Another turn of the loop, in which the clock is read anew.
    assert lab.path.read_time_ms() == 2_000, "the second batch is under way since then"
    lab.log.proceed.release()
    await owner.wait_for(2)
    lab.path.close()


async def test_no_read_sees_an_earlier_time_than_a_run_of_the_same_turn(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The time of a turn is read once, and what is applied in it may be stamped later."""
    lab = Lab(QUICK)
    owner = Owner(lab.path)
    turn = asyncio.get_running_loop().time()
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: turn)
        before = lab.path.read_time_ms()
        lab.wall_ms += 1
        owner.submit(log.Get(b"k"))
        await owner.wait_for(1)
        assert lab.path.read_time_ms() == before + 1
    lab.path.close()


async def test_the_only_client_waits_for_no_turn_and_two_clients_share_a_read_index() -> None:
    asked: list[Callable[[int | None], None]] = []
    lab = Lab(QUICK, read_index=lambda done: asked.append(done) or True)
    lab.path.read_gate.close()
    one, other = Owner(lab.path), Owner(lab.path)

    async def read(*owners: Owner) -> bool:
        for owner in owners:
            owner.submit(log.Get(b"a"), is_single=True)
        is_at_once = bool(asked)
        while not asked:
            await asyncio.sleep(0)
        asked.pop()(1)
        assert not asked
        assert not lab.path._gatherer.command_count
        await asyncio.sleep(0)
        return is_at_once

    assert [await read(one) for _ in range(4)][2:] == [True, True]
    assert not await read(other, one)
    assert not await read(one, other)
    assert (len(one.outcomes), len(other.outcomes)) == (6, 2)
    lab.path.close()


async def test_reads_wait_where_the_gate_is_shut() -> None:
    """They are answered when they are confirmed, or with the next write that is committed."""
    asked: list[Callable[[int | None], None]] = []
    lab = Lab(QUICK, read_index=lambda done: asked.append(done) or True)
    owner = Owner(lab.path)
    lab.path.read_gate.close()
    owner.submit(log.Get(b"a"))
    while not asked:
        await asyncio.sleep(0)
    assert owner.outcomes == []
    asked[0](5_000)
    assert owner.outcomes == [[Answer.NOT_FOUND]]
    owner.submit(log.Get(b"a"))
    while len(asked) < 2:
        await asyncio.sleep(0)
    lab.log.proceed.release()
    owner.submit(log.Set(b"a", b"1"))
    assert await owner.wait_for(3) == [[Answer.NOT_FOUND], [Answer.NOT_FOUND], [Answer.OK]]
    owner.submit(log.Get(b"a"))
    while len(asked) < 3:
        await asyncio.sleep(0)
    asked[2](None)
    assert (await owner.wait_for(4))[-1] == "SRV-037", "this node does not lead any more"
    lab.path.read_gate.open()
    owner.submit(log.Get(b"a"))
    assert (await owner.wait_for(5))[-1] == [b"1"]
    lab.path.close()


async def test_a_batch_that_no_client_waits_for_is_applied() -> None:
    lab = Lab(QUICK)
    payload = payload_of(log.Set(b"a", b"1"))
    batch = Batch.create(
        first_index=1,
        count=1,
        term=0,
        kind=BatchKind.KEYSPACE,
        timestamp_ms=5_000,
        payload=payload,
    )
    lab.path.committed(batch)
    assert lab.machine.keyspace.get(b"a", 5_000) == b"1"
    assert lab.path.commit_index == 1
    lab.path.close()


async def test_a_failure_meets_the_batch_that_was_under_way_and_what_came_later() -> None:
    lab = Lab(SLOW)
    owner = Owner(lab.path)
    await lab.begin(owner, *MANY)
    owner.submit(*MANY)
    lab.log.proceed.release()
    await owner.wait_for(1)
    owner.submit(*MANY)
    lab.log.error = OSError(5, "as the test wants it")
    lab.log.proceed.release()
    assert await owner.wait_for(3) == [OKS, "ENG-002", "SRV-005"]
    lab.path.close()


@pytest.mark.parametrize("what", ["sync", "append on the loop", "append in the thread", "task"])
async def test_a_task_that_is_queued_behind_a_failure_does_not_run(what: str) -> None:
    lab = Lab(0.001)
    owner, error = Owner(lab.path), LogPoisonedError("as the test wants it")
    ran, is_queued = [], threading.Event()

    def fail() -> None:
        assert is_queued.wait(30)
        raise error

    if what == "task":
        first = lab.path.between_batches(fail)
    else:
        lab.log.may_append = what != "append in the thread"
        lab.log.error = error
        lab.log.append_error = None if what == "sync" else error
        # The batch begins early, so the loop has no turn until the task has ended.
        owner.submit(*MANY)
        let_pass(0.001)
        owner.submit(*MANY)
        assert len(lab.path._in_flight) == 1
    queued = lab.path.between_batches(lambda: ran.append(True))
    has_ended = threading.Event()
    lab.persister._log_thread.submit(has_ended.set, lambda _: None)
    is_queued.set()
    lab.log.proceed.release()
    assert has_ended.wait(30)
    assert (ran, lab.path.failure) == ([], None)

    with pytest.raises(LogPoisonedError, match=r"the log has failed: .*as the test wants it"):
        await queued
    if what == "task":
        assert first.exception() is error
    assert lab.path.failure == str(error)
    await lab.path.drain()
    lab.path.close()


async def test_a_task_that_no_thread_can_be_started_for_fails_and_writes_continue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    lab = Lab(SLOW)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError, match="new thread"):
            await lab.path.between_batches(lambda: None)
    owner = Owner(lab.path)
    owner.submit(*MANY)
    lab.log.proceed.release()
    await lab.path.drain()
    assert owner.outcomes == [OKS]
    lab.path.close()


async def test_a_drain_waits_for_the_batch_that_started_beside_the_answers() -> None:
    lab = Lab(SLOW)
    owner = Owner(lab.path)
    await lab.begin(owner, *MANY)
    owner.submit(*MANY)
    drained = asyncio.ensure_future(lab.path.drain())
    lab.log.proceed.release()
    await owner.wait_for(1)
    assert not drained.done()
    lab.log.proceed.release()
    await drained
    assert owner.outcomes == [OKS, OKS]
    lab.path.close()


@pytest.mark.parametrize(
    ("count", "second"), [(OVERLAP_COMMANDS, "ENG-002"), (OVERLAP_COMMANDS - 1, "SRV-005")]
)
async def test_nothing_follows_a_batch_that_could_not_be_applied(
    monkeypatch: pytest.MonkeyPatch, count: int, second: str
) -> None:
    """That is a defect, upon which the server stops: it must not wait for an answer then."""
    lab = Lab(SLOW)
    owner = Owner(lab.path)
    defects: list[object] = []
    asyncio.get_running_loop().set_exception_handler(
        lambda _, context: defects.append(context["exception"])
    )

    def advance(batch):
        raise ValueError("as the test wants it")

    monkeypatch.setattr(lab.machine, "advance", advance)
    await lab.begin(owner, *MANY)
    owner.submit(*MANY[:count])
    lab.log.proceed.release(2)
    await lab.path.drain()
    assert owner.outcomes == ["ENG-002", second]
    assert list(map(str, defects)) == ["as the test wants it"]
    lab.path.close()


async def test_a_defect_of_one_session_keeps_nobody_behind_it_waiting() -> None:
    lab = Lab(SLOW)
    owner = Owner(lab.path)
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)
    await lab.begin(BrokenOwner(lab.path), log.Set(b"a", b"1"))
    owner.submit(log.Set(b"b", b"2"))
    lab.log.proceed.release(2)
    await lab.path.drain()
    assert owner.outcomes == [[Answer.OK]]
    lab.path.close()


@pytest.mark.parametrize(
    ("readers", "is_inline"),
    [
        ([], True),
        (["writer", "writer"], True),
        (["other"], False),
        (["writer", "other"], False),
        (["other", "writer"], False),
        (["other", "third"], False),
    ],
)
async def test_the_loop_does_not_sync_while_others_could_be_served(
    readers: list[str], is_inline: bool
) -> None:
    lab = Lab(QUICK, SyncGate(window=0))
    owners = {name: Owner(lab.path) for name in ("writer", "other", "third")}
    writer = owners["writer"]
    lab.log.proceed.release(2)
    for name in readers:
        lab.path.pacer.note_reader(owners[name])
    writer.submit(log.Set(b"k", b"1"))
    await writer.wait_for(1)
    # Only who was served since the last batch counts.
    writer.submit(log.Set(b"k", b"2"))
    await writer.wait_for(2)
    loop = threading.main_thread()
    assert [thread is loop for thread in lab.log.synced_by] == [is_inline, True]
    lab.path.close()


def set_of(batch_bytes: int) -> log.Set:
    """Return a SET that makes a batch with a payload of so many bytes."""
    for value_bytes in range(batch_bytes, 0, -1):
        command = log.Set(b"k", bytes(value_bytes))
        if len(payload_of(command)) == batch_bytes:
            return command
    raise AssertionError("there is none")


@pytest.mark.parametrize(
    ("is_quick", "at_once", "batch_bytes", "loop_appends", "loop_syncs"),
    [
        (True, True, INLINE_BYTES_MAX, True, True),
        (True, True, INLINE_BYTES_MAX + 1, False, False),
        (True, False, 100, False, False),
        (False, True, INLINE_BYTES_MAX, True, False),
        (False, True, INLINE_BYTES_MAX + 1, False, False),
        (False, False, 100, False, False),
    ],
)
async def test_the_loop_does_only_what_does_not_hold_it_up(
    is_quick: bool, at_once: bool, batch_bytes: int, loop_appends: bool, loop_syncs: bool
) -> None:
    lab = Lab(QUICK, SyncGate(window=0) if is_quick else None)
    lab.log.may_append = at_once
    owner = Owner(lab.path)
    lab.log.proceed.release()
    owner.submit(set_of(batch_bytes))
    assert await owner.wait_for(1) == [[Answer.OK]]
    loop = threading.main_thread()
    assert [thread is loop for thread in lab.log.appended_by] == [loop_appends]
    assert [thread is loop for thread in lab.log.synced_by] == [loop_syncs]
    lab.path.close()


def entries_of(machine: StateMachine) -> dict[bytes, tuple[bytes | None, int, int]]:
    keyspace = machine.keyspace
    return {
        key: (keyspace.get(key, 0), keyspace.version(key, 0), keyspace.ttl(key, 0))
        for key in keyspace.table.entries()
    }


async def test_what_is_applied_natively_is_what_a_replay_makes_of_it() -> None:
    """In the order of the runs, alone and beside others, and at the time of their batch."""
    lab = Lab(QUICK)
    lab.log.proceed.release(3)
    owner = Owner(lab.path)
    owner.submit(log.Set(b"short", b"0", log.SetOptions(ttl_ms=500)))
    await owner.wait_for(1)
    lab.wall_ms += 1_000
    owner.submit_natively((b"a", b"1"), (b"b", b"1"))
    owner.submit_natively((b"a", b"2"), (b"short", b"1"))
    await owner.wait_for(3)
    assert entries_of(lab.machine) == entries_of(lab.replayed())
    assert entries_of(lab.machine)[b"a"] == (b"2", 2, -1)
    owner.submit_natively((b"a", b"3"), (b"n", b"7"))
    owner.submit(log.Incr(b"n"), log.Set(b"a", b"4"))
    owner.submit_natively((b"a", b"5"), (b"b", b"2"))
    assert await owner.wait_for(6) == [
        [Answer.OK],
        [Answer.OK, Answer.OK],
        [Answer.OK, Answer.OK],
        [Answer.OK, Answer.OK],
        [8, Answer.OK],
        [Answer.OK, Answer.OK],
    ]
    assert entries_of(lab.machine) == {
        b"a": (b"5", 5, -1),
        b"b": (b"2", 2, -1),
        # It had expired, so this is a new one.
        b"short": (b"1", 1, -1),
        b"n": (b"8", 2, -1),
    }
    assert entries_of(lab.replayed()) == entries_of(lab.machine)
    lab.path.close()


@pytest.mark.parametrize("what", ["the log", "the thread"])
@pytest.mark.parametrize("is_quick", [True, False])
async def test_a_batch_that_cannot_even_begin_fails_like_any_other(
    monkeypatch: pytest.MonkeyPatch, what: str, is_quick: bool
) -> None:
    """A backend that does not say how it appends, or a process that may have no more threads."""
    lab = Lab(QUICK, SyncGate(window=0) if is_quick else None)
    owner = Owner(lab.path)
    lab.log.may_append = ValueError("as the test wants it")
    if what == "the log":
        lab.log.append_error = lab.log.may_append
    else:

        def submit(*_: object) -> None:
            raise RuntimeError("can't start new thread")

        monkeypatch.setattr(threading.Thread, "start", submit)
    owner.submit(log.Set(b"a", b"1"))
    assert await owner.wait_for(1) == ["ENG-002"]
    owner.submit(log.Set(b"b", b"2"))
    await lab.path.drain()
    assert owner.outcomes == ["ENG-002", "SRV-005"]
    assert lab.path.failure is not None
    lab.path.close()


async def test_a_failed_append_of_a_batch_that_starts_early_calls_nobody_back_at_once() -> None:
    lab = Lab(0.001)
    owner = Owner(lab.path)
    owner.submit(*MANY)
    let_pass(0.001)
    lab.log.append_error = OSError(28, "as the test wants it")
    owner.submit(log.Set(b"b", b"2"))
    assert len(lab.log.appended_by) == 1, "it was tried"
    assert owner.outcomes == [], "nobody is called back while it submits"
    owner.submit(log.Set(b"c", b"3"))
    await lab.path.drain()
    assert owner.outcomes == ["ENG-002", "ENG-002", "SRV-005"]
    assert not lab.log.synced_by
    lab.path.close()


class SlowLog(HeldLog):
    """A disk on which a sync takes two milliseconds."""

    def sync(self) -> None:
        time.sleep(0.002)


def open_slow_disk(request: StorageRequest) -> Storage:
    del request
    storage = memory_storage()
    return replace(storage, log=SlowLog(storage.log))


async def test_counters_of_many_pipelines_never_skip_or_repeat(tmp_path: Path) -> None:
    clients, rounds, depth = 12, 10, 30
    plugins = [Backend(open_slow_disk)]
    async with serve_in_memory(tmp_path, OF_TEST, extra_plugins=plugins) as server:

        async def count() -> list[int]:
            client = await server.login()
            numbers: list[int] = []
            for _ in range(rounds):
                replies = await client.ask_all([vtp.Incr(b"n")] * depth)
                numbers += [reply.value for reply in replies if isinstance(reply, Integer)]
            return numbers

        counted = await asyncio.gather(*(count() for _ in range(clients)))
        client = await server.login()
        assert await client.ask(vtp.Set(b"end", b"")) == Ok()
    assert all(numbers == sorted(numbers) for numbers in counted)
    assert sorted(itertools.chain(*counted)) == list(range(1, clients * rounds * depth + 1))
