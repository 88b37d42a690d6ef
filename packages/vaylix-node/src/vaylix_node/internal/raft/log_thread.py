"""The `Disk` of a real node."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

from vaylix_node.internal.system.sync_gate import INLINE_BYTES_MAX, SyncGate

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

__all__ = ["LogThread"]

_T = TypeVar("_T")


class LogThread:
    """Runs tasks in order in a thread; small writes to a fast disk run on the loop itself."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="vaylix-log")
        self._gate = SyncGate()
        # Tasks that the thread has not finished.
        self._submitted_count = 0

    def write(
        self,
        work: Callable[[], None],
        done: Callable[[Exception | None], None],
        size_bytes: int,
        *,
        may_hold_loop: bool,
    ) -> None:
        """Do a write to the log, perhaps before this returns; `done` is called later."""

        def timed() -> None:
            started = time.perf_counter()
            work()
            self._gate.record(time.perf_counter() - started)

        is_quick = size_bytes <= INLINE_BYTES_MAX and self._gate.is_open
        if self._submitted_count or not (may_hold_loop and is_quick):
            self.submit(timed, done)
            return
        outcome = None
        try:
            timed()
        except Exception as error:  # noqa: BLE001 - it belongs to the caller, as with `submit`.
            outcome = error
        self._loop.call_soon(done, outcome)

    def submit(self, work: Callable[[], _T], done: Callable[[_T | Exception], None]) -> None:
        """Do `work`, then call `done` on the loop's thread with its result or exception."""
        self._submitted_count += 1

        def notify(outcome: _T | Exception) -> None:
            self._submitted_count -= 1
            done(outcome)

        def finish(future: Future[_T]) -> None:
            error = future.exception()
            if error is None:
                self._loop.call_soon_threadsafe(notify, future.result())
            elif isinstance(error, Exception):
                self._loop.call_soon_threadsafe(notify, error)

        self._thread.submit(work).add_done_callback(finish)

    def close(self) -> None:
        """Accept no more work; return when all is done."""
        self._thread.shutdown(wait=True)
