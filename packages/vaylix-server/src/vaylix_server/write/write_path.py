"""The life of a write between its session and its answer: gather, persist, apply, answer.

Theory of operation
-------------------

Sessions submit *runs*: the commands that one connection wants applied in order, made from what
arrived in one read. All runs of a loop turn become one batch, which is encoded, sealed, written
and synced once. While that lasts the next runs gather; so group commit needs no timer, and the
batches are as large as the disk is slow. The `Pacer` may begin a batch a little earlier or later.

    gather            persist                   apply
    submitted runs -> batches in flight     ->  state, results, answers

`gather` is given index, term and time of its next batch. `persist` takes batches and reports their
commits in order: the local log (`LocalPersister`), one batch at a time, or a quorum,
with several in flight. `apply` changes the state and answers those who wait; a batch that came
from another node has none. The next batch starts to persist just before one is applied, so that
the disk works while answers are made. Between two batches the log is free for tasks that must not
overlap an append, such as ending a segment for a snapshot.

A run may also hold reads that stand behind a write of their own connection: they are applied in
order, and logged only if the run has a source. Reads by themselves make no batch. Where the read
gate is closed they wait at the read barrier, and for the batches before them; a later batch that is
committed confirms them, too.

Time: a batch is applied at the time it was stamped with, which lies behind the clock by the time it
is durable. Until then no client may see a later time, or a key could be seen to expire and then be
given a longer life by that batch; and no dead key may leave memory by a later time, or the batch
would find another state than its replay. `read_time_ms` is that bound.

Backpressure: `submit` never waits for the disk. When too much is gathered `is_full` turns true, and
sessions stop reading from their clients until `when_capacity` calls them back.

A failure ends all this. What was in flight is in doubt, so it is answered with an error that says
so; what was gathering was never written and is answered with one that says that.
"""

from __future__ import annotations

import asyncio
import errno
import time
from collections import deque
from functools import partial
from itertools import groupby
from math import inf
from typing import TYPE_CHECKING, Final, TypeVar

from vaylix_node.internal.system.read_barrier import ReadBarrier
from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_server.write.apply import UNANSWERED_BATCHES_MAX, Applier
from vaylix_server.write.gather import Gatherer, PendingBatch
from vaylix_server.write.pacer import OVERLAP_COMMANDS
from vaylix_server.write.paths import DirectPath
from vaylix_server.write.read_barrier import UNCONFIRMED
from vaylix_server.write.reservations import Reservations
from vaylix_server.write.run import fail_overdue

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.system.clock import Clock
    from vaylix_node.internal.system.read_barrier import ReadIndex
    from vaylix_server.interfaces import AckMode
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.write.pacer import Pacer
    from vaylix_server.write.persist import Persister
    from vaylix_server.write.read_barrier import Confirmation
    from vaylix_server.write.run import Run, RunOwner
    from vaylix_storage import Batch


_T = TypeVar("_T")
_OUT_OF_MEMORY: Final = ErrorCode.ENGINE_UNAVAILABLE.reply(
    "the server ran out of memory in a write, and takes no writes until it is restarted",
)


def errno_of(error: BaseException | None) -> int | None:
    """Return the number of the system's error among an exception and its causes."""
    while error is not None and not isinstance(error, (MemoryError, OSError)):
        error = error.__cause__
    if isinstance(error, MemoryError):
        return errno.ENOMEM
    # A plugin can put anything there, and compiled code checks the type.
    number: object = getattr(error, "errno", None)
    return number if isinstance(number, int) else None


class WritePath(DirectPath):
    """Turns runs into durable, applied, answered batches. All methods run on the loop's thread.

    `read_index` is that of the cluster, and `read_timeout_seconds` the timeout of `read_barrier`.
    """

    def __init__(  # noqa: PLR0913 - one for each collaborator
        self,
        *,
        machine: StateMachine,
        clock: Clock,
        persister: Persister,
        pacer: Pacer,
        ack_mode: AckMode,
        metrics: Metrics,
        on_failure: Callable[[str], None],
        read_index: ReadIndex | None = None,
        read_timeout_seconds: float = inf,
    ) -> None:
        super().__init__()
        self.barrier = ReadBarrier(self.read_gate, read_index, UNCONFIRMED)
        self._read_timeout_seconds = read_timeout_seconds
        self._loop = asyncio.get_running_loop()
        self._machine = machine
        self._metrics = metrics
        self._clock = clock
        self._persister = persister
        self.pacer = pacer
        self._gatherer = Gatherer(machine, metrics)
        self.reservations = Reservations(self._gather_admitted)
        self.ack_mode = ack_mode
        self._applier = Applier(machine, ack_mode, persister)
        self.commit_suffices = self._applier.commit_suffices
        self._on_failure = on_failure
        self._dispatch_scheduled = False
        self._asked_at = -1.0
        # Oldest first; each is applied once all before it are.
        self._in_flight: deque[PendingBatch] = deque()
        self._is_standalone = persister.is_standalone
        self._submitted_count = 0
        self._finished_count = 0
        # In the order of the counts: how many runs must have been finished, and who waits for it.
        self._applied_waiters: deque[tuple[int, Callable[[], None]]] = deque()
        # The time of this turn of the loop, and the turn that it belongs to.
        self._clock_turn = -1.0
        self._turn_ms = 0
        self._capacity_waiters: list[Callable[[], None]] = []
        self._drain_waiters: list[asyncio.Future[None]] = []
        self.commit_index = machine.last_applied
        self.failure: str | None = None
        # The system's error behind `failure`, if there is one; ENOMEM also for a MemoryError.
        self.failure_errno: int | None = None
        persister.attach(self)

    @property
    def state_machine_version(self) -> int:
        """The version that the applied log has activated; all members of a cluster support it."""
        return self._machine.semantics_version

    @property
    def has_stale_reads(self) -> bool:
        """Whether this node is a follower, and answers reads at once."""
        return not self._is_standalone and self.read_gate.is_open

    def read_barrier(self, done: Callable[[Confirmation], None], *, is_brief: bool = False) -> None:
        """Call `done` after one read index request; this path never waits for an election."""
        del is_brief
        self.barrier.wait(done, timeout_seconds=self._read_timeout_seconds)

    def confirmed_time_ms(self, confirmed_ms: int) -> int:
        """Return the time of reads after a barrier: it advances only with the log."""
        return max(confirmed_ms, self.sweep_time_ms())

    def read_time_ms(self) -> int:
        """Return the time that reads see."""
        return self.read_time_in(self._loop.time())

    def read_time_in(self, turn: float) -> int:
        """Read the clock once in a turn of the loop: sessions of one turn see one time."""
        if turn != self._clock_turn:
            self._clock_turn, self._turn_ms = turn, self._clock.now()
        now_ms = self._turn_ms
        return min(now_ms, self._in_flight[0].timestamp_ms) if self._in_flight else now_ms

    def sweep_time_ms(self) -> int:
        """Return up to which time dead keys may leave memory: no batch to come may need them.

        In a cluster that is the stamp of the last applied batch, since another leader may continue
        from there.
        """
        return self.read_time_ms() if self._is_standalone else self._machine.last_timestamp_ms

    def refusal(self) -> ErrorReply | None:
        """Return why this node takes no writes, None if it does."""
        return self._persister.refusal() or self.read_gate.refusal

    def refuse_data(self, reply: ErrorReply | None) -> None:
        """Set `data_refusal`; meanwhile other changes are answered once they are committed."""
        self.data_refusal = reply
        self._applier.holds_changes_back = reply is None

    def when_capacity(self, callback: Callable[[], None]) -> None:
        """Call back when the backpressure has ended."""
        self._capacity_waiters.append(callback)

    def submit(self, run: Run) -> None:
        """Accept a run of at least one command; its owner is called back with the outcome."""
        assert run.count or run.change is not None, "an empty run has no outcome"
        if (run.reservation_id or self.reservations.is_active) and self.reservations.concerns(run):
            run.access_revision = self._machine.access.revision
            self.reservations.offer(run)
            return
        gatherer = self._gatherer
        gatherer.add(run)
        self._submitted_count += 1
        self.is_full = self.is_full or self._has_too_much()
        if not self._dispatch_scheduled:
            self._schedule_gathered()
        elif gatherer.command_count >= OVERLAP_COMMANDS and self._begins_early(
            time.perf_counter() - gatherer.since
        ):
            # No session is called back before this returns, since one is submitting.
            self._begin(may_hold_loop=False, may_call_back=False)

    def submit_single(self, run: Run) -> None:
        """Begin the run of the only client now: nothing would join it in this turn."""
        has_others = self._dispatch_scheduled or bool(self._gatherer.runs) or bool(self._in_flight)
        if run.owner is not self.pacer.only_owner or has_others or self.reservations.is_active:
            self.submit(run)
            return
        self._gatherer.add(run)
        self._submitted_count += 1
        self._dispatch()

    def submit_admitted(self, run: Run) -> None:
        """Accept a run that was admitted under its `access_revision`, which may be outdated."""
        if (run.reservation_id or self.reservations.is_active) and self.reservations.concerns(run):
            self.reservations.offer(run)
        else:
            self._gather_admitted(run)

    def _gather_admitted(self, run: Run) -> None:
        self._gatherer.add_admitted(run)
        self._submitted_count += 1
        self.is_full = self.is_full or self._has_too_much()
        if not self._dispatch_scheduled:
            self._schedule_gathered()

    def unanswered_runs(self) -> list[Run]:
        """Return the runs whose owners have not been called back, in the order of submission."""
        self.reservations.end_all()
        return self._runs_under_way()

    def _runs_under_way(self) -> list[Run]:
        in_flight = [run for proposal in self._in_flight for run in proposal.runs]
        return self._applier.unanswered_runs() + in_flight + self._gatherer.runs

    def when_applied(self, callback: Callable[[], None]) -> None:
        """Call back, later, once all that was submitted so far is applied or has failed."""
        self.reservations.end_all()
        if self._finished_count == self._submitted_count:
            self._loop.call_soon(callback)
        else:
            self._applied_waiters.append((self._submitted_count, callback))

    def between_batches(self, work: Callable[[], _T]) -> asyncio.Future[_T]:
        """Do `work` on another thread while no batch is written; return its result or exception.

        After a failure of the log it is not done: LogPoisonedError.
        """
        return self._persister.between_batches(work)

    async def drain(self) -> None:
        """Return when everything submitted has been answered.

        What the ack mode still holds back then is answered as being in doubt: nothing will come
        any more that could change its mind.
        """
        self.reservations.end_all()
        while self._has_work():
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._drain_waiters.append(waiter)
            await waiter
        self._fail_unanswered()

    def close(self) -> None:
        """Stop the threads of the log; the caller that opened the log closes it."""
        assert not self._has_waiting_runs, "drain first"
        self._persister.close()

    # What the persister calls.

    def committed(self, batch: Batch) -> None:
        """Apply the next batch, for those who wait for it, or for none."""
        if self.failure is not None:
            # The batch before it was not applied as it should, so nothing may follow.
            self._after_batch()
            return
        assert batch.first_index == self.commit_index + 1, "batches are committed in order"
        proposal = self._pop_committed(batch)
        self.commit_index += batch.count
        if proposal is None:
            self._machine.replay(batch)
            self._turn_ms = max(self._turn_ms, batch.timestamp_ms)
            self._release_reads()
            self._after_batch()
            return
        if self._gatherer.command_count >= OVERLAP_COMMANDS and self._begins_early(inf):
            self._begin(may_hold_loop=False, may_call_back=False)
        self._apply(proposal)
        if self._in_flight:
            self._release_reads()

    def replace_state(self, state: StateMachine) -> None:
        """Continue from the state of a snapshot, which holds more of the log than this node had.

        Whether it holds the batches of this node that are in flight is unknown.
        """
        self._machine.replace_with(state)
        self.commit_index = state.last_applied
        self._turn_ms = max(self._turn_ms, state.last_timestamp_ms)
        in_flight, self._in_flight = self._in_flight, deque()
        for proposal in in_flight:
            is_read = proposal.batch is None
            refusal = proposal.refusal or error_reply(ErrorCode.NOT_LEADER)
            self._reject(proposal.runs, refusal if is_read else self._timeout())

    def progressed(self) -> None:
        """Answer what the ack mode has held back, since more nodes have it by now."""
        if self._applier.unanswered_count:
            self._applier.answer()
            if self.is_full:
                self._release_backpressure()

    def drop_reads(self) -> None:
        """Refuse the reads that wait, and what came later: this node does not lead any more.

        Answers keep their order: what stands behind a write of its own connection waits for that.
        """
        held: set[RunOwner] = set()
        for proposal in tuple(self._in_flight):
            kept: list[Run] = []
            dropped: list[Run] = []
            for run in proposal.runs:
                is_logged = proposal.refusal is None and (
                    run.logged_count > 0 or run.change is not None
                )
                if is_logged or run.owner in held:
                    kept.append(run)
                    held.add(run.owner)
                else:
                    dropped.append(run)
            proposal.runs = kept
            if proposal.batch is None and not kept:
                # The write before it may wait for as long as this node is cut off.
                self._in_flight.remove(proposal)
            self._reject(dropped, proposal.refusal or error_reply(ErrorCode.NOT_LEADER))
        self._release_reads()

    def time_out(self, started_before: float) -> None:
        """Answer what has waited since then with a timeout; its outcome is unknown."""
        self._time_out(self._applier.pop_unanswered(started_before))
        for proposal in self._in_flight:
            runs = proposal.runs
            if runs and (runs[0].started >= started_before or self._applier.unanswered_count):
                break
            proposal.runs = []
            self._time_out(runs)
            self._finish(len(runs))
        self._after_batch()

    def _time_out(self, runs: list[Run]) -> None:
        self._metrics.write_timeouts += sum(1 for run in runs if run.logged_count or run.change)
        self._fail(runs, self._timeout())

    def time_out_all(self) -> None:
        """Time out the runs in flight, and those that wait for this leader to accept a batch."""
        self.time_out(inf)
        if self.refusal() is None:
            self._reject(self._gatherer.pop_all(), self._timeout())

    def has_unacknowledged(self, started_before: float) -> bool:
        """Return whether the ack mode holds back a run that began before that time."""
        return any(run.started < started_before for run in self._applier.unanswered_runs())

    def enforce_deadlines(self, now: float) -> None:
        """Time out the runs that have an earlier deadline of their own."""
        if any(run.deadline <= now for run in self._runs_under_way()):
            fail_overdue(self.unanswered_runs(), now, self._timeout())

    def failed(self, cause: Exception) -> None:
        """Answer what was in flight with an error that leaves its outcome open."""
        if self.failure is None:
            self._fail_for_good(cause, [])
        else:
            self._after_batch()

    def resume(self) -> None:
        """Begin what waits."""
        self._after_batch()

    def _schedule_dispatch(self) -> None:
        if not self._dispatch_scheduled and not self._persister.is_busy:
            self._dispatch_scheduled = True
            self._loop.call_soon(self._dispatch)

    def _schedule_gathered(self) -> None:
        """Ask a cluster whether it is busy once in a turn of the loop, not for each run."""
        if self._is_standalone:
            self._schedule_dispatch()
        elif (now := self._loop.time()) != self._asked_at:
            self._asked_at = now
            self._schedule_dispatch()

    def _dispatch(self) -> None:
        self._dispatch_scheduled, self._asked_at = False, -1.0
        persister = self._persister
        if persister.is_busy or not self._gatherer.runs:
            return
        if self.failure is not None:
            self._refuse(self._gatherer.pop_all())
            return
        refusal = persister.refusal() or self.read_gate.refusal
        if refusal is not None:
            # Batches of this node may still be in flight, and their clients wait for those.
            for reply, runs in self._with_replies(self._gatherer.pop_all(), refusal):
                refused = PendingBatch(None, runs, 0, 0)
                refused.refusal = reply
                self._in_flight.append(refused)
            self.drop_reads()
            return
        gatherer = self._gatherer
        if gatherer.has_origins and not gatherer.knows_closed_origins(persister.position()):
            # The commit of this leader's first entry schedules the next dispatch.
            return
        if not self.pacer.polls_again(len(self._gatherer.runs), self._gatherer.command_count):
            self._begin(may_hold_loop=True, may_call_back=True)
        if self._gatherer.runs:
            self._schedule_dispatch()

    def _with_replies(
        self, runs: list[Run], refusal: ErrorReply
    ) -> list[tuple[ErrorReply, list[Run]]]:
        """Group refused runs, in order: mere reads are told why this node serves no data."""
        of_reads = self.read_gate.refusal or refusal
        groups = groupby(runs, lambda run: refusal if run.logged_count or run.change else of_reads)
        return [(reply, list(group)) for reply, group in groups]

    def _begins_early(self, gathered_seconds: float) -> bool:
        """Return whether a batch should and can begin mid-turn; mere reads make no batch."""
        return (
            self.pacer.begins_early(gathered_seconds)
            and self.failure is None
            and self._gatherer.runs[0].logged_count > 0
            and not self._persister.is_busy
        )

    def _begin(self, *, may_hold_loop: bool, may_call_back: bool) -> None:
        """Start to persist what is gathered."""
        proposal = self._gatherer.propose(self._persister.position())
        if self.is_full:
            self._release_backpressure()
        runs, batch = proposal.runs, proposal.batch
        self.pacer.note_batch(runs)
        if batch is None:
            self._begin_reads(proposal)
            return
        self._in_flight.append(proposal)
        self._persister.begin(
            batch,
            may_hold_loop=may_hold_loop and self.pacer.delays_no_reader(runs),
            may_call_back=may_call_back,
        )

    def _begin_reads(self, proposal: PendingBatch) -> None:
        if self.read_gate.is_open and not self._in_flight:
            self._apply(proposal)
            return
        self._in_flight.append(proposal)
        if self.read_gate.is_open:
            self._on_confirmed(proposal, 0)
        else:
            # The ack timeout ends them, like writes.
            done = partial(self._on_confirmed, proposal)
            self.barrier.wait(done, timeout_seconds=inf, inline=True)

    def _on_confirmed(self, proposal: PendingBatch, confirmation: Confirmation) -> None:
        """Let reads keep their own time, since the batches behind them are stamped from there."""
        if isinstance(confirmation, int):
            proposal.is_confirmed = True
        else:
            proposal.refusal = error_reply(ErrorCode.NOT_LEADER)
        self._release_reads()

    def _release_reads(self) -> None:
        """Answer or refuse what waits without a batch, as far as nothing stands before it."""
        in_flight = self._in_flight
        while in_flight and in_flight[0].batch is None:
            proposal = in_flight[0]
            if proposal.refusal is not None:
                in_flight.popleft()
                self._reject(proposal.runs, proposal.refusal)
            elif proposal.is_confirmed or not proposal.runs:
                self._apply(in_flight.popleft())
            else:
                return

    def _pop_committed(self, batch: Batch) -> PendingBatch | None:
        """Return the proposal that has become this batch, None if no client here waits for it."""
        in_flight = self._in_flight
        if in_flight and in_flight[0].batch is batch and in_flight[0].runs:
            # The usual case of a standalone server.
            return in_flight.popleft()
        own = next((proposal for proposal in in_flight if proposal.batch is not None), None)
        if own is None or own.batch is None:
            return None
        term = own.batch.term
        if own.batch.first_index > batch.first_index and term >= batch.term:
            return None
        if term != batch.term:
            # Another leader has replaced it, and the rest of its term. This node may lead again.
            while in_flight and ((first := in_flight[0].batch) is None or first.term == term):
                self._reject(in_flight.popleft().runs, error_reply(ErrorCode.NOT_LEADER))
            return self._pop_committed(batch)
        while in_flight[0] is not own:
            # A batch that came later is committed, so these reads are confirmed.
            self._apply(in_flight.popleft())
        in_flight.popleft()
        return own if own.runs else None

    def _has_too_much(self) -> bool:
        return (
            self._gatherer.has_too_much or self._applier.unanswered_count >= UNANSWERED_BATCHES_MAX
        )

    def _release_backpressure(self) -> None:
        """Let sessions resume, all of them in the next turn of the loop."""
        self.is_full = self._has_too_much()
        if not self.is_full:
            waiters, self._capacity_waiters = self._capacity_waiters, []
            for waiter in waiters:
                self._loop.call_soon(waiter)

    def _apply(self, proposal: PendingBatch) -> None:
        if not proposal.runs:
            return
        try:
            self._applier.apply(proposal)
        except Exception as error:
            # What is in memory is not what the log says any more.
            self._fail_for_good(error, proposal.runs)
            raise
        # What this batch saw expire stays expired for the reads of the same turn.
        self._turn_ms = max(self._turn_ms, proposal.timestamp_ms)
        self._finish(len(proposal.runs))
        try:
            self._applier.answer()
            if self.is_full:
                self._release_backpressure()
        finally:
            self._after_batch()

    def _fail_unanswered(self) -> None:
        """Answer what the ack mode holds back as being in doubt."""
        self._fail(self._applier.pop_unanswered(), error_reply(ErrorCode.ACK_UNAVAILABLE))
        if self.is_full:
            self._release_backpressure()

    def _fail_for_good(self, cause: Exception, runs: list[Run]) -> None:
        """Accept no write from now on; leave the outcome of `runs` and of all in flight open."""
        for proposal in self._in_flight:
            runs = runs + proposal.runs
        self._in_flight.clear()
        self.failure = str(cause) or type(cause).__name__
        self.failure_errno = errno_of(cause)
        reply = error_reply(ErrorCode.STORAGE_IO_FAILED, err=str(cause))
        if self.failure_errno == errno.ENOMEM:
            self.failure, reply = "the server ran out of memory in a write", _OUT_OF_MEMORY
        self._on_failure(self.failure)
        # There will be no batch any more that could release them.
        self._fail_unanswered()
        self._fail(runs, reply)
        self._finish(len(runs))
        self._after_batch()

    def _reject(self, runs: list[Run], reply: ErrorReply) -> None:
        """Answer runs that were never applied, behind everything before them."""
        if runs:
            self._applier.reject(runs, reply)
            self._finish(len(runs))
            self._applier.answer()
        if self.is_full:
            self._release_backpressure()
        self._after_batch()

    def _timeout(self) -> ErrorReply:
        return error_reply(ErrorCode.ACK_TIMEOUT, n=self.commit_index + 1, mode=self.ack_mode.name)

    def _refuse(self, runs: list[Run]) -> None:
        """Answer what came after the failure and was never written."""
        if self.is_full:
            self._release_backpressure()
        is_out_of_memory = self.failure_errno == errno.ENOMEM
        own = _OUT_OF_MEMORY if is_out_of_memory else error_reply(ErrorCode.ENGINE_UNAVAILABLE)
        # In a cluster another node takes them.
        refusal = self.refusal() or own
        for reply, group in self._with_replies(runs, refusal):
            self._fail(group, reply)
        self._finish(len(runs))
        self._after_batch()

    def _finish(self, run_count: int) -> None:
        self._finished_count += run_count
        waiters = self._applied_waiters
        while waiters and waiters[0][0] <= self._finished_count:
            self._loop.call_soon(waiters.popleft()[1])

    def _fail(self, runs: list[Run], reply: ErrorReply) -> None:
        for run in runs:
            run.owner.fail(run, reply)
        for run in runs:
            run.owner.flush()

    @property
    def _has_waiting_runs(self) -> bool:
        return any(proposal.runs for proposal in self._in_flight)

    def _has_work(self) -> bool:
        persister = self._persister
        return (
            bool(self._gatherer.runs)
            or self._has_waiting_runs
            # A busy log is being written. A busy leader waits for peers, which may have stopped.
            or (self._is_standalone and persister.is_busy)
            or persister.has_tasks
        )

    def _after_batch(self) -> None:
        if self._gatherer.runs:
            self._schedule_dispatch()
        elif self._drain_waiters and not self._has_work():
            waiters, self._drain_waiters = self._drain_waiters, []
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)
