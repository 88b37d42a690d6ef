"""Makes batches durable and committed: the seam between the write path and a log or a cluster.

On a standalone server the loop syncs a batch itself if the disk is quick (see `SyncGate`) and the
`Pacer` allows it. Otherwise only the sync is left to the log thread: each step that the thread
takes in Python waits until the loop releases the GIL, half a millisecond while it applies a batch.
Sealing and writing a small batch costs the loop less than that costs the batch. A large one, and
one for which the log must end a segment first, are written by the thread.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import TYPE_CHECKING, Protocol, TypeVar

from vaylix_node.internal.system.log_tasks import LogTasks
from vaylix_node.internal.system.log_thread import LogThread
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
    from vaylix_storage.backend import Storage


_T = TypeVar("_T")


class Pipeline(Protocol):
    """What a persister calls back, on the loop's thread."""

    @property
    def failure(self) -> str | None:
        """Why no write is accepted any more; None until then. Any thread may read it."""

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

    def close(self) -> None:
        """Stop the threads; the caller that opened the log closes it."""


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
        self._log_thread = LogThread()
        self._is_persisting = False
        self._durable_index = storage.log.last_index
        # Set on the thread that meets it: the next task may begin before the pipeline is notified.
        self._failure: Exception | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a batch or a task is in progress."""
        return self._is_persisting or self._tasks.count > 0

    @property
    def has_tasks(self) -> bool:
        """Whether tasks wait or are in progress."""
        return self._tasks.count > 0

    def attach(self, pipeline: Pipeline) -> None:
        """Set the pipeline that applies the batches."""
        self._pipeline = pipeline
        self._tasks: LogTasks = LogTasks(
            self._log_thread, on_poisoned=pipeline.failed, on_end=pipeline.resume
        )

    def refusal(self) -> ErrorReply | None:
        """Return None: there is no other node that could take them."""
        return None

    def position(self) -> Position:
        """Return where the next batch goes. The term never changes on a standalone server."""
        return Position(self._log.last_index + 1, self._term, self._clock.now())

    def begin(self, batch: Batch, *, may_hold_loop: bool, may_call_back: bool) -> None:
        """Write and sync a batch, here or beside the loop."""
        assert not self.is_busy, "one batch at a time"
        self._is_persisting = True
        may_append = self._may_append(batch)
        if may_append and may_hold_loop and may_call_back and self._gate.is_open:
            self._persisted(batch, self._persist(batch))
            return
        done = partial(self._persisted, batch)
        try:
            if may_append:
                started = time.perf_counter()
                self._log.append((batch,))
                self._log_thread.submit(partial(self._sync, time.perf_counter() - started), done)
            else:
                self._log_thread.submit(partial(self._persist, batch), done)
        except Exception as error:  # noqa: BLE001  # The log, or no thread could be started.
            self._failure = error
            # Not at once: a session may be submitting.
            self._loop.call_soon(done, error)

    def progress(self) -> Progress:
        """Return how far this node is, the only one."""
        index = self._durable_index
        return Progress(own_id=self._node_id, match={self._node_id: index}, commit=index)

    def between_batches(self, work: Callable[[], _T]) -> asyncio.Future[_T]:
        """Do `work` on the log thread while no batch is written."""
        return self._tasks.run(lambda: self._unless_failed(work))

    def close(self) -> None:
        """Stop the log thread."""
        assert not self.is_busy, "drain first"
        self._log_thread.close()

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
        self._is_persisting = False
        if isinstance(outcome, Exception):
            self._pipeline.failed(outcome)
            return
        self._gate.record(outcome)
        if self._histograms is not None:
            self._histograms.syncs.observe(outcome)
        self._durable_index = batch.last_index
        self._pipeline.committed(batch)

    # These run on the loop's thread or on the log thread, one at a time.

    def _persist(self, batch: Batch) -> float | Exception:
        """Append and sync; return the seconds that both took, or the failure."""
        started = time.perf_counter()
        try:
            self._log.append((batch,))
        except Exception as error:  # noqa: BLE001  # A backend may fail in ways of its own.
            self._failure = error
            return error
        return self._sync(time.perf_counter() - started)

    def _sync(self, append_seconds: float) -> float | Exception:
        """Sync; return the seconds of append and sync, or the failure."""
        started = time.perf_counter()
        try:
            self._log.sync()
        except Exception as error:  # noqa: BLE001  # A backend may fail in ways of its own.
            # After any failure the content of the disk is unknown.
            self._failure = error
            return error
        return append_seconds + time.perf_counter() - started

    def _unless_failed(self, work: Callable[[], _T]) -> _T:
        failure = self._pipeline.failure or self._failure
        if failure is not None:
            raise LogPoisonedError(f"the log has failed: {failure}")
        try:
            return work()
        except LogPoisonedError as error:
            self._failure = error
            raise
