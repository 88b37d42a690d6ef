"""The thread that writes the log, in a cluster and on a standalone server."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from queue import SimpleQueue
from time import perf_counter
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from vaylix_node.internal.system.background import start_thread
from vaylix_node.internal.system.sync_gate import INLINE_BYTES_MAX, SyncGate

if TYPE_CHECKING:
    from threading import Thread

_T = TypeVar("_T")
# The work, its callback, and whether it is a write to the log.
_Task = tuple[Callable[[], object], Callable[[Any], None], bool]


class Disk(Protocol):
    """Runs tasks in order, off the event loop: `LogThread`, or a simulation of it."""

    def submit(self, work: Callable[[], _T], done: Callable[[_T | Exception], None]) -> None:
        """Do `work`, then call `done` on the loop's thread with its result or exception."""

    def write(
        self,
        work: Callable[[], None],
        done: Callable[[Exception | None], None],
        size_bytes: int,
        *,
        may_hold_loop: bool,
    ) -> None:
        """Do the same for a write to the log; with `may_hold_loop` perhaps before this returns."""

    def close(self) -> None:
        """Accept no more work; return when all is done."""


class LogThread:
    """Runs tasks in order in a thread; small writes to a fast disk run on the loop itself.

    Not an executor: its futures and locks cost more than the write of a small batch. The callers
    bound the queue: one write, a few chunks of a snapshot, and the steps of taking one.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._tasks: SimpleQueue[_Task | None] = SimpleQueue()
        self._worker: Thread | None = None
        self._is_closed = False
        self._gate = SyncGate()
        # Tasks whose callback is still to come.
        self._submitted_count = 0

    def write(
        self,
        work: Callable[[], None],
        done: Callable[[Exception | None], None],
        size_bytes: int,
        *,
        may_hold_loop: bool,
    ) -> None:
        """Do a write to the log and call `done`, both perhaps before this returns."""
        is_quick = size_bytes <= INLINE_BYTES_MAX and self._gate.is_open
        if may_hold_loop and is_quick and not self._submitted_count:
            done(self._perform(work, is_write=True))
        else:
            self._put((work, done, True))

    def submit(self, work: Callable[[], _T], done: Callable[[_T | Exception], None]) -> None:
        """Do `work`, then call `done` on the loop's thread with its result or exception."""
        self._put((work, done, False))

    def close(self) -> None:
        """Accept no more work; return when all is done."""
        self._is_closed = True
        if self._worker is not None:
            self._tasks.put(None)
            self._worker.join()

    def _put(self, task: _Task) -> None:
        if self._is_closed:
            raise RuntimeError("the log thread has ended")
        if self._worker is None:
            self._worker = start_thread(self._serve, "vaylix-log", self._loop)
        self._submitted_count += 1
        self._tasks.put(task)

    def _serve(self) -> None:
        while self._serve_one():
            pass

    def _serve_one(self) -> bool:
        """Run the next task; a call of its own, so that no payload outlives its task."""
        task = self._tasks.get()
        if task is None:
            return False
        work, done, is_write = task
        outcome = self._perform(work, is_write=is_write)
        try:
            self._loop.call_soon_threadsafe(self._finish, done, outcome)
        except RuntimeError:
            # The loop is closed, and the remaining tasks still run.
            return True
        return True

    def _perform(self, work: Callable[[], object], *, is_write: bool) -> Any:  # noqa: ANN401
        """Return the result of a task, or its exception."""
        started = perf_counter()
        try:
            outcome = work()
        except Exception as error:  # noqa: BLE001 - it belongs to the caller.
            return error
        if is_write:
            self._gate.record(perf_counter() - started)
        return outcome

    def _finish(self, done: Callable[[Any], None], outcome: object) -> None:
        self._submitted_count -= 1
        done(outcome)
