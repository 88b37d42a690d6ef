"""The path to data in a data engine: runs are gathered, executed there, and answered.

The runs of a loop turn become one transaction of the engine, since a transaction costs about as
much for fifty commands as for one. It reads the entries that the commands name, has Vaylix's own
keyspace apply them, and writes what has changed.

There are two lanes: runs that only read, and all others. A lane has one batch in flight; the next
one gathers meanwhile. So reads neither wait for commits nor take part in conflicts. The runs of one
session stay in order: it is never on both lanes at once.

A batch is bounded, because a conflict with another server repeats all of it. After a failure a lane
refuses everything for a second, instead of letting each client wait for the next failure.
"""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_server.access import may_apply
from vaylix_server.interfaces import EngineUnavailableError, EngineView
from vaylix_server.write.gather import GATHERED_BYTES_MAX
from vaylix_server.write.run_path import RunPath
from vaylix_storage import Excerpt, keys_of
from vaylix_storage.commands import Command, Ping

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping, Sequence

    from vaylix_server.access import AccessState
    from vaylix_server.interfaces import EngineStore
    from vaylix_server.state.machine import Outcome
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.write.run import Run, RunOwner
    from vaylix_storage import Entry, ScanPage
    from vaylix_storage.commands import Scan

__all__ = ["BATCH_COMMANDS_MAX", "EnginePath"]

# Neither is Final: tests lower them.
BATCH_COMMANDS_MAX = 256
BATCH_BYTES_MAX: Final = 1024 * 1024
# What the values of one batch may take in memory.
_READ_BYTES_MAX: Final = 64 * 1024 * 1024
# Runs that may wait: some for each of the connections that a server has by default.
WAITING_RUNS_MAX = 16_384
_PAUSE_SECONDS: Final = 1.0
_CANCEL_AGAIN_SECONDS: Final = 0.1

_T = TypeVar("_T")


class _Submitted:
    """A run, its number, and the state of users and roles under which it was admitted."""

    __slots__ = ("access_revision", "number", "run")

    def __init__(self, number: int, access_revision: int, run: Run) -> None:
        self.number = number
        self.access_revision = access_revision
        self.run = run


class _Batch:
    """Runs that are carried out together. There are results once the engine has shown its data."""

    __slots__ = ("attempts", "has_changes", "keys", "results", "runs")

    def __init__(self, runs: list[_Submitted]) -> None:
        self.runs = runs
        keys: dict[bytes, None] = {}
        for submitted in runs:
            for command in submitted.run.commands:
                for key in keys_of(command):
                    keys[key] = None
        self.keys = list(keys)
        self.results: list[Outcome] = []
        self.has_changes = False
        self.attempts = 0


class _Lane:
    """Reads, or all that changes something."""

    __slots__ = ("batch", "refusal", "retry_at", "writes")

    def __init__(self, *, writes: bool) -> None:
        self.writes = writes
        self.batch: _Batch | None = None
        # Why nothing is tried before `retry_at`, in seconds of the loop.
        self.refusal: ErrorReply | None = None
        self.retry_at = 0.0


class EnginePath(RunPath):
    """Turns runs into transactions of a data engine. All methods run on the loop's thread."""

    def __init__(
        self,
        name: str,
        store: EngineStore,
        *,
        access: AccessState,
        metrics: Metrics,
        value_bytes_max: int,
        timeout_seconds: float,
        on_trouble: Callable[[BaseException], None],
    ) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._name = name
        self._store = store
        self._access = access
        self._metrics = metrics
        self._timeout_seconds = timeout_seconds
        self._on_trouble = on_trouble
        self._commands_max = max(1, min(BATCH_COMMANDS_MAX, _READ_BYTES_MAX // value_bytes_max))
        # Never consulted: the write path confirms reads.
        self.read_gate.close(lambda answer: answer(None))
        self._excerpt = Excerpt()
        self._now_ms = 0
        self._reads = _Lane(writes=False)
        self._writes = _Lane(writes=True)
        # In the order of their submission.
        self._waiting: deque[_Submitted] = deque()
        self._waiting_bytes = 0
        self._submitted_count = 0
        self._turn_scheduled = False
        # Calls stay here until they have ended, even after their timeout.
        self._calls: set[asyncio.Task[object]] = set()
        self._capacity_waiters: list[Callable[[], None]] = []
        self._applied_waiters: deque[tuple[int, Callable[[], None]]] = deque()

    def read_time_ms(self) -> int:
        """Return the newest time of the engine that is known."""
        return self._now_ms

    def time_of(self, view: EngineView) -> int:
        """Return the time at which commands see `view`; it does not go back."""
        self._now_ms = max(self._now_ms, view.now_ms)
        return self._now_ms

    def scan_page(self, command: Scan, view: EngineView, fetched: int) -> ScanPage | None:
        """Return the page of a SCAN from the `fetched` entries of `view`, None if it needs more."""
        return self._excerpt.scan(command, view.entries, fetched, self.time_of(view))

    def refusal(self) -> ErrorReply | None:
        """Return why writes are refused at the moment, None if they are not."""
        lane = self._writes
        return lane.refusal if self._loop.time() < lane.retry_at else None

    def note_reader(self, owner: RunOwner) -> None:
        """Do nothing: nobody is answered from memory."""

    def submit(self, run: Run) -> None:
        """Accept a run; it is carried out after all earlier ones of its session."""
        assert run.commands, "changes of users and roles go into the log"
        self._submitted_count += 1
        self._waiting.append(_Submitted(self._submitted_count, self._access.revision, run))
        self._waiting_bytes += run.payload_bytes
        self.is_full = self._has_too_much()
        if not self._turn_scheduled:
            self._turn_scheduled = True
            self._loop.call_soon(self._turn)

    def when_capacity(self, callback: Callable[[], None]) -> None:
        """Call back when the backpressure has ended."""
        self._capacity_waiters.append(callback)

    def when_applied(self, callback: Callable[[], None]) -> None:
        """Call back, later, once all that was submitted so far is applied or has failed."""
        self._applied_waiters.append((self._submitted_count, callback))
        self._loop.call_soon(self._notify_applied)

    async def drain(self) -> None:
        """Return when everything submitted has been answered."""
        while self._oldest() is not None:
            answered = self._loop.create_future()
            self.when_applied(partial(answered.set_result, None))
            await answered

    async def in_time(self, work: Coroutine[None, None, _T]) -> _T:
        """Await a call of the engine; TimeoutError at the limit, however long it takes to end."""
        call = self._call(work)
        try:
            await asyncio.wait((call,), timeout=self._timeout_seconds)
        finally:
            call.cancel()
        if not call.done():
            raise self._too_late()
        return call.result()

    async def close(self) -> None:
        """Return when no call of the engine is running any more."""
        while self._calls:
            for call in self._calls:
                call.cancel()
            await asyncio.wait(self._calls, timeout=_CANCEL_AGAIN_SECONDS)

    def resume(self) -> None:
        """Try again at once: the engine works."""
        self._reads.refusal = self._writes.refusal = None
        self._reads.retry_at = self._writes.retry_at = 0.0

    def unavailable(self, error: BaseException) -> ErrorReply:
        """Return the answer to a command that was not carried out."""
        code = ErrorCode.CONNECTION_SLOTS_CLOSED
        return ErrorReply(
            code.code,
            code.title,
            f"data engine {self._name}: {reason_of(error)}; nothing was changed, try again",
        )

    def _turn(self) -> None:
        """Begin a batch on each lane that is free."""
        self._turn_scheduled = False
        for lane in (self._reads, self._writes):
            while lane.batch is None and self._waiting:
                runs = self._pop_runs(lane)
                if not runs:
                    break
                batch = _Batch(runs)
                if lane.refusal is not None and self._loop.time() < lane.retry_at:
                    self._settle(batch, [lane.refusal] * _command_count(runs))
                else:
                    self._begin(lane, batch)
        if self.is_full and not self._has_too_much():
            self.is_full = False
            waiters, self._capacity_waiters = self._capacity_waiters, []
            for waiter in waiters:
                self._loop.call_soon(waiter)

    def _pop_runs(self, lane: _Lane) -> list[_Submitted]:
        """Remove what fits into one batch, at least one run, without overtaking in any session."""
        other = self._reads if lane.writes else self._writes
        passed: set[RunOwner] = set()
        if other.batch is not None:
            passed.update([submitted.run.owner for submitted in other.batch.runs])
        taken: list[_Submitted] = []
        left: deque[_Submitted] = deque()
        commands = size_bytes = 0
        waiting = self._waiting
        while waiting:
            submitted = waiting.popleft()
            run = submitted.run
            if run.owner in passed or bool(run.logged) is not lane.writes:
                passed.add(run.owner)
                left.append(submitted)
                continue
            commands += len(run.commands)
            size_bytes += run.payload_bytes
            if taken and (commands > self._commands_max or size_bytes > BATCH_BYTES_MAX):
                waiting.appendleft(submitted)
                break
            self._waiting_bytes -= run.payload_bytes
            taken.append(submitted)
        left.extend(waiting)
        self._waiting = left
        return taken

    def _begin(self, lane: _Lane, batch: _Batch) -> None:
        lane.batch = batch
        self._metrics.engine_batches += 1
        if not batch.keys:
            # Nothing but PINGs of a transaction.
            self._change(batch, EngineView({}, self._now_ms))
            self._loop.call_soon(self._finish, lane, batch, None)
            return
        if lane.writes:
            work = self._store.transact(batch.keys, partial(self._change, batch))
        else:
            work = self._read(batch)
        call = self._call(work)
        timer = self._loop.call_later(self._timeout_seconds, self._time_out, lane, batch, call)
        call.add_done_callback(partial(self._ended, lane, batch, timer))

    def _call(self, work: Coroutine[None, None, _T]) -> asyncio.Task[_T]:
        call = self._loop.create_task(work)
        self._calls.add(call)
        call.add_done_callback(self._forget)
        return call

    def _forget(self, call: asyncio.Task[object]) -> None:
        self._calls.discard(call)
        if not call.cancelled():
            # Nothing else awaits a call that timed out, and asyncio would log its error.
            call.exception()

    def _too_late(self) -> TimeoutError:
        return TimeoutError(f"no answer in {self._timeout_seconds:g} seconds")

    async def _read(self, batch: _Batch) -> None:
        self._change(batch, await self._store.read(batch.keys))

    def _change(self, batch: _Batch, view: EngineView) -> Mapping[bytes, Entry | None]:
        """Apply the commands of a batch to what the engine holds; return what has changed."""
        if batch is not self._writes.batch and batch is not self._reads.batch:
            # Its clients may have got the reply that nothing was changed.
            raise self._too_late()
        commands: list[Command] = []
        refusals: list[tuple[int, ErrorReply]] = []
        for submitted in batch.runs:
            run = submitted.run
            if submitted.access_revision == self._access.revision:
                commands += run.commands
                continue
            rights = self._access.rights_now(run.principal)
            for command in run.commands:
                if isinstance(rights, ErrorReply):
                    refusals.append((len(commands), rights))
                elif not may_apply(command, rights):
                    code = ErrorCode.PERMISSION_DENIED
                    refusal = ErrorReply(code.code, code.title, code.message())
                    refusals.append((len(commands), refusal))
                else:
                    commands.append(command)
                    continue
                # A placeholder without any effect.
                commands.append(Ping(b""))
        found, changes = self._excerpt.apply(commands, view.entries, self.time_of(view))
        results: list[Outcome] = list(found)
        for position, refusal in refusals:
            results[position] = refusal
        batch.results = results
        batch.has_changes = batch.has_changes or bool(changes)
        batch.attempts += 1
        return changes

    def _ended(
        self, lane: _Lane, batch: _Batch, timer: asyncio.TimerHandle, call: asyncio.Task[None]
    ) -> None:
        timer.cancel()
        error = asyncio.CancelledError() if call.cancelled() else call.exception()
        # Another batch is there if this one has timed out.
        if lane.batch is batch:
            self._finish(lane, batch, error)

    def _time_out(self, lane: _Lane, batch: _Batch, call: asyncio.Task[None]) -> None:
        """Answer clients now, however long the engine takes to notice."""
        call.cancel()
        self._finish(lane, batch, self._too_late())

    def _finish(self, lane: _Lane, batch: _Batch, error: BaseException | None) -> None:
        lane.batch = None
        self._metrics.engine_conflicts += max(0, batch.attempts - 1)
        try:
            if error is None:
                self._settle(batch, batch.results)
            else:
                self._fail(lane, batch, error)
        finally:
            self._turn()

    def _fail(self, lane: _Lane, batch: _Batch, error: BaseException) -> None:
        """Answer with an error: writes that may have been committed with one that says so."""
        self._metrics.engine_failures += 1
        refusal = self.unavailable(error)
        lane.refusal, lane.retry_at = refusal, self._loop.time() + _PAUSE_SECONDS
        outcomes: list[Outcome] = [refusal] * _command_count(batch.runs)
        if batch.has_changes and not isinstance(error, EngineUnavailableError):
            code = ErrorCode.ENGINE_UNAVAILABLE
            why = f"data engine {self._name}: {reason_of(error)}"
            doubt = ErrorReply(
                code.code, code.title, f"{why}; whether this was carried out is not known"
            )
            position = 0
            for submitted in batch.runs:
                changing = set(map(id, submitted.run.logged))
                for command in submitted.run.commands:
                    if id(command) in changing:
                        outcomes[position] = doubt
                    position += 1
        self._on_trouble(error)
        self._settle(batch, outcomes)

    def _settle(self, batch: _Batch, outcomes: Sequence[Outcome]) -> None:
        """Give each run its part, then let all sessions send."""
        owners: dict[RunOwner, None] = {}
        start = 0
        for submitted in batch.runs:
            run = submitted.run
            end = start + len(run.commands)
            run.owner.settle(run, outcomes[start:end])
            owners[run.owner] = None
            start = end
        assert start == len(outcomes), "each command has its result"
        for owner in owners:
            owner.flush()
        self._notify_applied()

    def _oldest(self) -> int | None:
        """Return the number of the oldest run without an outcome."""
        batches = (self._reads.batch, self._writes.batch)
        numbers = [batch.runs[0].number for batch in batches if batch is not None]
        if self._waiting:
            numbers.append(self._waiting[0].number)
        return min(numbers) if numbers else None

    def _notify_applied(self) -> None:
        oldest, waiters = self._oldest(), self._applied_waiters
        while waiters and (oldest is None or waiters[0][0] < oldest):
            self._loop.call_soon(waiters.popleft()[1])

    def _has_too_much(self) -> bool:
        return self._waiting_bytes >= GATHERED_BYTES_MAX or len(self._waiting) >= WAITING_RUNS_MAX


def reason_of(error: BaseException) -> str:
    """Return what an error says, or its kind where it says nothing."""
    return str(error) or type(error).__name__


def _command_count(runs: list[_Submitted]) -> int:
    return sum([len(submitted.run.commands) for submitted in runs])
