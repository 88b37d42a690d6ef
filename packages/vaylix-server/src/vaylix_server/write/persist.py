"""Makes batches durable and committed: the seam between the write path and a log or a cluster.

When to sync. Say that reading and answering everybody takes the loop C, and a sync takes S. One
batch of all costs S + C; two that alternate, one syncing while the loop serves the other, cost
max(2 S, C), which is less when S < C. Reading is about half of C, so a batch starts before its turn
once the loop has been gathering it for S / 2, which never happens on a disk for which that would be
wrong. The way to another thread has its price, too: what is not worth it is left to the turn.

Who writes. The loop syncs itself where the disk is quick (see `SyncGate`) and no other client is
kept waiting: since the last batch only clients that wait for this one were answered. Otherwise only
the sync is left to the log thread: each step that the thread takes in Python waits until the loop
releases the GIL, half a millisecond while it applies a batch, and there were five of them. Sealing
and writing a small batch costs the loop less than that costs the batch. A large one, and one for
which the log must end a segment first, are written by the thread.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from vaylix_server.interfaces import Progress
from vaylix_server.write.gather import Position
from vaylix_storage.errors import LogPoisonedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import ErrorReply
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.system.clock import TimeKeeper
    from vaylix_server.telemetry.histograms import Histograms
    from vaylix_server.write.read_gate import ReadGate
    from vaylix_server.write.sync_gate import SyncGate
    from vaylix_storage import Batch
    from vaylix_storage.backend import LogPort, Storage

__all__ = [
    "INLINE_BYTES_MAX",
    "OVERLAP_COMMANDS",
    "GroupPipeline",
    "LocalPersister",
    "Persister",
    "Pipeline",
]

# A batch is worth the way to the log thread and back, which costs a few hundred microseconds, when
# a sync takes at least as long, and so does the loop for its commands.
OVERLAP_SYNC_SECONDS: Final = 0.0003
OVERLAP_COMMANDS: Final = 128
# The loop writes no more than this itself, however quick the disk is: sealing and writing 8 MiB
# takes it 10 ms where a small batch takes 0.1.
INLINE_BYTES_MAX: Final = 256 * 1024

_T = TypeVar("_T")


class Pipeline(Protocol):
    """What a persister calls back, on the loop's thread."""

    def committed(self, batch: Batch) -> None:
        """Apply a batch: the log holds it for good, and everything before it was applied."""

    def failed(self, cause: Exception) -> None:
        """Answer everything on its way as being in doubt; the log takes nothing any more."""

    def go_on(self) -> None:
        """Begin the next batch, since there is room for one, or refuse what has gathered."""


class GroupPipeline(Pipeline, Protocol):
    """What a persister calls back beside that where several nodes must agree."""

    read_gate: ReadGate
    commit_index: int

    def replace_state(self, state: StateMachine) -> None:
        """Go on from the state of a snapshot, behind which the log goes on."""

    def progressed(self) -> None:
        """Answer what the ack mode has held back, since more nodes have it by now."""

    def drop_reads(self) -> None:
        """Refuse the reads that wait: this node does not lead any more."""

    def give_up(self, started_before: float) -> None:
        """Answer everything that has waited since then; its outcome stays open."""


class Persister(Protocol):
    """Takes batches in order, and reports their commits in the same order.

    `is_alone` says whether no other node can ever propose a batch.
    """

    is_alone: bool

    @property
    def is_busy(self) -> bool:
        """Whether no further batch may begin now; `Pipeline.go_on` is called once one may."""

    @property
    def has_chores(self) -> bool:
        """Whether work for `between_batches` waits or is under way."""

    def attach(self, pipeline: Pipeline) -> None:
        """Take note of who applies the batches; once, before anything else."""

    def refusal(self) -> ErrorReply | None:
        """Return why this node takes no batches, None if it does."""

    def position(self) -> Position:
        """Return where the next batch goes."""

    def is_worth_starting(self, gathered_seconds: float) -> bool:
        """Tell whether a large batch should begin before its turn."""

    def begin(self, batch: Batch, *, may_hold_loop: bool, may_call_back: bool) -> None:
        """Take a batch for the last `position`.

        `may_hold_loop` allows a short sync on the event loop, `may_call_back` a call of the
        pipeline before this returns.
        """

    def progress(self) -> Progress:
        """Return how far the log is durable, for the ack mode."""

    def between_batches(self, work: Callable[[], _T]) -> asyncio.Future[_T]:
        """Do `work` on another thread while no batch is written; return its result or exception.

        After a failure of the log it is not done: LogPoisonedError.
        """

    def begin_chore(self, failure: str | None) -> bool:
        """Begin the oldest work for `between_batches`, or refuse it after a failure of the log.

        Return whether there was any.
        """

    def close(self) -> None:
        """Stop the threads; the caller that opened the log closes it."""


@dataclass(frozen=True, slots=True)
class _Chore:
    """`run` works on the log thread and returns how to tell; `refuse` tells why it did not."""

    run: Callable[[], Callable[[], None]]
    refuse: Callable[[Exception], None]


class LocalPersister:
    """A group of one: a batch is committed when the log of this node has synced it.

    At most one batch is on its way. A failed sync is never retried: a second one that succeeds
    proves nothing. So the first failure is the last word of this log.
    """

    is_alone = True

    def __init__(
        self,
        storage: Storage,
        *,
        term: int,
        clock: TimeKeeper,
        gate: SyncGate,
        histograms: Histograms | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._log = storage.log
        self._node_id = storage.node_id
        self._term = term
        self._clock = clock
        self._gate = gate
        self._histograms = histograms
        # Not `_thread`: mypyc puts an underscore before it, and `__thread` is a word of C.
        self._log_thread = ThreadPoolExecutor(1, thread_name_prefix="vaylix-log")
        self._pipeline: Pipeline | None = None
        self._is_persisting = False
        self._durable_index = storage.log.last_index
        # Work that must not meet a batch; one of it may be under way.
        self._chores: deque[_Chore] = deque()
        self._is_doing_chore = False

    @property
    def is_busy(self) -> bool:
        """Whether a batch or a chore is under way."""
        return self._is_persisting or self._is_doing_chore

    @property
    def has_chores(self) -> bool:
        """Whether chores wait or are under way."""
        return self._is_doing_chore or bool(self._chores)

    def attach(self, pipeline: Pipeline) -> None:
        """Take note of who applies the batches."""
        self._pipeline = pipeline

    def refusal(self) -> ErrorReply | None:
        """Return None: there is no other node that could take them."""
        return None

    def position(self) -> Position:
        """Return where the next batch goes. The term never changes on a node that stands alone."""
        return Position(self._log.last_index + 1, self._term, self._clock.now())

    def is_worth_starting(self, gathered_seconds: float) -> bool:
        """Tell whether a large batch should begin before its turn; see the theory above."""
        average_seconds = self._gate.average_seconds
        return (
            not self._is_persisting
            and not self.has_chores
            and average_seconds >= OVERLAP_SYNC_SECONDS
            and gathered_seconds >= average_seconds / 2
        )

    def begin(self, batch: Batch, *, may_hold_loop: bool, may_call_back: bool) -> None:
        """Write and sync a batch, here or beside the loop."""
        assert not self.is_busy, "one batch at a time"
        self._is_persisting = True
        may_append = self._may_append(batch)
        if may_append and may_hold_loop and may_call_back and self._gate.is_open:
            self._persisted(batch, _persist(self._log, batch))
            return
        try:
            if may_append:
                started = time.perf_counter()
                self._log.append((batch,))
                append_seconds = time.perf_counter() - started
                future = self._log_thread.submit(_sync, self._log, append_seconds)
            else:
                future = self._log_thread.submit(_persist, self._log, batch)
        except Exception as error:  # noqa: BLE001  # The log, or no thread could be started.
            # Not at once: a session may be submitting.
            self._loop.call_soon(self._persisted, batch, error)
            return
        future.add_done_callback(
            lambda done: self._loop.call_soon_threadsafe(self._persisted, batch, done.result())
        )

    def progress(self) -> Progress:
        """Return how far this node is, the only one."""
        index = self._durable_index
        return Progress(own_id=self._node_id, match={self._node_id: index}, commit=index)

    def between_batches(self, work: Callable[[], _T]) -> asyncio.Future[_T]:
        """Do `work` on the log thread while no batch is written."""
        done: asyncio.Future[_T] = self._loop.create_future()

        def run() -> Callable[[], None]:
            try:
                result = work()
            except Exception as error:  # noqa: BLE001 - it belongs to the caller, who awaits it.
                problem = error
                return lambda: self._chore_failed(done, problem)
            return lambda: None if done.done() else done.set_result(result)

        def refuse(reason: Exception) -> None:
            if not done.done():
                done.set_exception(reason)

        self._chores.append(_Chore(run, refuse))
        return done

    def begin_chore(self, failure: str | None) -> bool:
        """Begin the oldest chore, if there is any."""
        if not self._chores:
            return False
        assert self._pipeline is not None
        chore = self._chores.popleft()
        if failure is not None:
            chore.refuse(LogPoisonedError(f"the log has failed: {failure}"))
            self._pipeline.go_on()
            return True
        self._is_doing_chore = True
        try:
            future = self._log_thread.submit(chore.run)
        except RuntimeError as error:
            # No thread could be started.
            reason = error
            self._loop.call_soon(self._end_chore, lambda: chore.refuse(reason))
            return True
        future.add_done_callback(
            lambda done: self._loop.call_soon_threadsafe(self._end_chore, done.result())
        )
        return True

    def close(self) -> None:
        """Stop the log thread."""
        assert not self.is_busy, "drain first"
        self._log_thread.shutdown(wait=True)

    def _end_chore(self, tell: Callable[[], None]) -> None:
        assert self._pipeline is not None
        self._is_doing_chore = False
        tell()
        self._pipeline.go_on()

    def _chore_failed(self, done: asyncio.Future[_T], problem: Exception) -> None:
        if isinstance(problem, LogPoisonedError):
            # No write will succeed from now on: that is to be known before one is tried.
            assert self._pipeline is not None
            self._pipeline.failed(problem)
        if not done.done():
            done.set_exception(problem)

    def _may_append(self, batch: Batch) -> bool:
        """Tell whether the loop itself may append a batch."""
        if len(batch.payload) > INLINE_BYTES_MAX:
            return False
        try:
            return self._log.appends_at_once
        except Exception:  # noqa: BLE001  # A backend may fail in ways of its own.
            # `append` reports the cause, where that is expected.
            return False

    def _persisted(self, batch: Batch, outcome: float | Exception) -> None:
        assert self._pipeline is not None
        self._is_persisting = False
        if isinstance(outcome, Exception):
            self._pipeline.failed(outcome)
            return
        self._gate.record(outcome)
        if self._histograms is not None:
            self._histograms.syncs.observe(outcome)
        self._durable_index = batch.last_index
        self._pipeline.committed(batch)


def _persist(log: LogPort, batch: Batch) -> float | Exception:
    """Append and sync; return the seconds it took, or what went wrong. Runs on any one thread."""
    started = time.perf_counter()
    try:
        log.append((batch,))
    except Exception as error:  # noqa: BLE001  # A backend may fail in ways of its own.
        return error
    return _sync(log, time.perf_counter() - started)


def _sync(log: LogPort, append_seconds: float) -> float | Exception:
    """Sync; return the seconds of append and sync, or what went wrong. Runs on any one thread."""
    started = time.perf_counter()
    try:
        log.sync()
    except Exception as error:  # noqa: BLE001  # A backend may fail in ways of its own.
        # After any failure the content of the disk is unknown.
        return error
    return append_seconds + time.perf_counter() - started
