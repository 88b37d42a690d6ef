"""The thread that waits for the disk. An executor would add a future with locks to each batch."""

from __future__ import annotations

import asyncio
from queue import SimpleQueue
from threading import Thread
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

    _Job = tuple[Callable[[], object], Callable[..., None]]

__all__ = ["LogThread"]

_T = TypeVar("_T")


class LogThread:
    """Does one piece of work after the other. Its callers bound how many wait."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._thread: Thread | None = None

    def submit(self, work: Callable[[], _T], done: Callable[[_T | Exception], None]) -> None:
        """Do `work`, and call `done` on the loop with its result or exception.

        Raises RuntimeError when the thread cannot be started.
        """
        if self._thread is None:
            thread = Thread(target=self._run, name="vaylix-log", daemon=True)
            thread.start()
            self._thread = thread
        self._jobs.put((work, done))

    def close(self) -> None:
        """Return when all work is done and the thread has ended."""
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            self._do(*job)
            # A batch can be large, and the next one far away.
            del job

    def _do(self, work: Callable[[], object], done: Callable[..., None]) -> None:
        try:
            outcome = work()
        except Exception as error:  # noqa: BLE001 - it belongs to the caller.
            outcome = error
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(done, outcome)
