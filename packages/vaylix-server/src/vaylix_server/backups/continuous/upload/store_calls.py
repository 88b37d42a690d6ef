"""Runs the blocking calls of a node's backup, and reports their failures in HEALTH.

The backup has several tasks. Each fails and recovers by itself, under a name of its own. All share
the problem `backup_failed`, which shows the oldest failure that lasts.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future
from typing import TYPE_CHECKING, Protocol, TypeVar

from vaylix_protocol import reasons

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from vaylix_server.telemetry.problems import Problems


_T = TypeVar("_T")


class Runner(Protocol):
    """Does blocking work away from the event loop."""

    def __call__(self, work: Callable[[], _T], /) -> asyncio.Future[_T]:
        """Begin the work."""


def in_daemon_thread(work: Callable[[], _T], /) -> asyncio.Future[_T]:
    """Do work in a new thread. That of an executor would keep the process alive while it hangs."""
    future: Future[_T] = Future()
    future.set_running_or_notify_cancel()

    def run(future: Future[_T]) -> None:
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 - passed on to the waiting task.
            future.set_exception(error)
        except BaseException as error:  # noqa: BLE001 - a panic of a store would end that task.
            future.set_exception(RuntimeError(f"{type(error).__name__}: {error}"))
        # The traceback of a failure refers to this frame; the cycle would keep the data of `work`.
        del future

    threading.Thread(target=run, args=(future,), name="vaylix-backup", daemon=True).start()
    return asyncio.wrap_future(future)


class StoreCalls:
    """The calls and failures of all tasks of one writer. Used on the loop's thread only."""

    def __init__(self, problems: Problems, run: Runner, silence_seconds: float) -> None:
        self._problems = problems
        self.run = run
        self._silence_seconds = silence_seconds
        self._failures: dict[str, str] = {}
        self._waiting_tasks: set[str] = set()
        # The upload of a base counts these, to distinguish a long upload from a silent store.
        self.base_chunks = 0

    def is_failing(self, task: str) -> bool:
        """Return whether the last attempt of a task has failed, or its present call hangs."""
        return task in self._failures

    async def attempt(self, task: str, work: Awaitable[None]) -> bool:
        """Await a step of a task, report its outcome, and return whether it has worked."""
        try:
            await work
        except Exception as error:  # noqa: BLE001 - a store of a plugin may fail in any way.
            self.report(task, str(error) or type(error).__name__)
            return False
        self.report(task, None)
        return True

    async def in_store(self, work: Callable[[], _T], task: str = "upload") -> _T:
        """Wait for a call of the store however long it takes, and report if it hangs."""
        future = self.run(work)
        self._waiting_tasks.add(task)
        try:
            while not future.done():
                chunks = self.base_chunks
                await asyncio.wait((future,), timeout=self._silence_seconds)
                if not future.done() and chunks == self.base_chunks:
                    self.report(task, "the backup store does not answer")
            return future.result()
        finally:
            self._waiting_tasks.discard(task)
            future.cancel()
            # The traceback of a failure refers to this frame.
            del future

    def report(self, task: str, failure: str | None) -> None:
        """Report the failure of a task; None ends it."""
        if failure is not None:
            self._failures[task] = failure
        elif self._failures.pop(task, None) is None:
            return
        if self._failures:
            self._problems.report(reasons.BACKUP_FAILED, next(iter(self._failures.values())))
        else:
            self._problems.resolve(reasons.BACKUP_FAILED)

    def end_failures(self) -> None:
        """End the failures of the tasks that do not wait for the store.

        A cause that lasts is reported at the next attempt.
        """
        for task in self._failures.keys() - self._waiting_tasks:
            self.report(task, None)
