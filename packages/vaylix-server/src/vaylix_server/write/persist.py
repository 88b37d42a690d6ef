"""Makes batches durable and committed: the seam between the write path and a log or a cluster.

When to sync. Say that reading and answering everybody takes the loop C, and a sync takes S. One
batch of all costs S + C; two that alternate, one syncing while the loop serves the other, cost
max(2 S, C), which is less when S < C. Reading is about half of C, so a batch starts before its turn
once the loop has been gathering it for S / 2, which never happens on a disk for which that would be
wrong. The hand-off to another thread has its cost, too: what is not worth it is left to the turn.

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

from vaylix_node.internal.system.sync_gate import INLINE_BYTES_MAX
from vaylix_server.interfaces import Progress
from vaylix_server.write.gather import Position
from vaylix_storage.errors import LogPoisonedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.system.clock import TimeKeeper
    from vaylix_node.internal.system.sync_gate import SyncGate
    from vaylix_protocol import ErrorReply
    from vaylix_server.telemetry.histograms import Histograms
    from vaylix_storage import Batch
    from vaylix_storage.backend import LogPort, Storage

__all__ = [
    "OVERLAP_COMMANDS",
    "LocalPersister",
    "Persister",
    "Pipeline",
]

# A batch is worth the hand-off to the log thread and back, which costs a few hundred microseconds,
# when a sync takes at least as long, and so does the loop for its commands.
OVERLAP_SYNC_SECONDS: Final = 0.0003
OVERLAP_COMMANDS: Final = 128

_T = TypeVar("_T")


class Pipeline(Protocol):
    """What a persister calls back, on the loop's thread."""

    def committed(self, batch: Batch) -> None:
        """Apply a batch: the log holds it for good, and everything before it was applied."""

    def failed(self, cause: Exception) -> None:
        """Answer everything in flight as being in doubt; the log takes nothing any more."""

    def resume(self) -> None:
        """Begin the next batch, since there is capacity for one, or refuse what has gathered."""


class Persister(Protocol):
    """Takes batches in order, and reports their commits in the same order.

    `is_standalone` says whether no other node can ever propose a batch.
    """

    is_standalone: bool

    @property
    def is_busy(self) -> bool:
        """Whether no further batch may begin now; `Pipeline.resume` is called once one may."""

    @property
    def has_tasks(self) -> bool:
        """Whether work for `between_batches` waits or is in progress."""

    def attach(self, pipeline: Pipeline) -> None:
        """Set the pipeline that applies the batches; once, before anything else."""

    def refusal(self) -> ErrorReply | None:
        """Return why this node takes no batches, None if it does."""

    def position(self) -> Position:
        """Return where the next batch goes."""

    def is_worth_starting(self, gathered_seconds: float) -> bool:
        """Return whether a large batch should begin before its turn."""

    def begin(self, batch: Batch, *, may_hold_loop: bool, may_call_back: bool) -> None:
        """Accept a batch for the last `position`.

        `may_hold_loop` allows a short sync on the event loop, `may_call_back` a call of the
        pipeline before this returns.
        """

    def progress(self) -> Progress:
        """Return how far the log is durable, for the ack mode."""

    def between_batches(self, work: Callable[[], _T]) -> asyncio.Future[_T]:
        """Do `work` on another thread while no batch is written; return its result or exception.

        After a failure of the log it is not done: LogPoisonedError.
        """

    def begin_task(self, failure: str | None) -> bool:
        """Begin the oldest work for `between_batches`, or refuse it after a failure of the log.

        Return whether there was any.
        """

    def close(self) -> None:
        """Stop the threads; the caller that opened the log closes it."""


@dataclass(frozen=True, slots=True)
class _Task:
    """`run` works on the log thread and returns a callback for the loop; `refuse` fails it."""

    run: Callable[[], Callable[[], None]]
    refuse: Callable[[Exception], None]


class LocalPersister:
    """For a standalone server: a batch is committed when the log of this node has synced it.

    At most one batch is in flight. A failed sync is never retried: a second one that succeeds
    proves nothing. So the first failure is final.
    """

    is_standalone = True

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
        # Tasks that must not overlap a batch; one of them may be in progress.
        self._tasks: deque[_Task] = deque()
        self._is_running_task = False

    @property
    def is_busy(self) -> bool:
        """Whether a batch or a task is in progress."""
        return self._is_persisting or self._is_running_task

    @property
    def has_tasks(self) -> bool:
        """Whether tasks wait or are in progress."""
        return self._is_running_task or bool(self._tasks)

    def attach(self, pipeline: Pipeline) -> None:
        """Set the pipeline that applies the batches."""
        self._pipeline = pipeline

    def refusal(self) -> ErrorReply | None:
        """Return None: there is no other node that could take them."""
        return None

    def position(self) -> Position:
        """Return where the next batch goes. The term never changes on a standalone server."""
        return Position(self._log.last_index + 1, self._term, self._clock.now())

    def is_worth_starting(self, gathered_seconds: float) -> bool:
        """Return whether a large batch should begin before its turn; see the theory above."""
        average_seconds = self._gate.average_seconds
        return (
            not self._is_persisting
            and not self.has_tasks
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
                return lambda: self._task_failed(done, problem)
            return lambda: None if done.done() else done.set_result(result)

        def refuse(reason: Exception) -> None:
            if not done.done():
                done.set_exception(reason)

        self._tasks.append(_Task(run, refuse))
        return done

    def begin_task(self, failure: str | None) -> bool:
        """Begin the oldest task, if there is any."""
        if not self._tasks:
            return False
        assert self._pipeline is not None
        task = self._tasks.popleft()
        if failure is not None:
            task.refuse(LogPoisonedError(f"the log has failed: {failure}"))
            self._pipeline.resume()
            return True
        self._is_running_task = True
        try:
            future = self._log_thread.submit(task.run)
        except RuntimeError as error:
            # No thread could be started.
            reason = error
            self._loop.call_soon(self._end_task, lambda: task.refuse(reason))
            return True
        future.add_done_callback(
            lambda done: self._loop.call_soon_threadsafe(self._end_task, done.result())
        )
        return True

    def close(self) -> None:
        """Stop the log thread."""
        assert not self.is_busy, "drain first"
        self._log_thread.shutdown(wait=True)

    def _end_task(self, notify: Callable[[], None]) -> None:
        assert self._pipeline is not None
        self._is_running_task = False
        notify()
        self._pipeline.resume()

    def _task_failed(self, done: asyncio.Future[_T], problem: Exception) -> None:
        if isinstance(problem, LogPoisonedError):
            # No write will succeed from now on: that is to be known before one is tried.
            assert self._pipeline is not None
            self._pipeline.failed(problem)
        if not done.done():
            done.set_exception(problem)

    def _may_append(self, batch: Batch) -> bool:
        """Return whether the loop itself may append a batch."""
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
