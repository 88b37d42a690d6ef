"""Work that must not overlap a write to the log, such as ending a segment for a snapshot."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, TypeVar

from vaylix_storage.errors import LogPoisonedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.system.log_thread import Disk

_T = TypeVar("_T")


class LogTasks:
    """Runs tasks on the log thread, and counts them. Used on the loop's thread only.

    `on_poisoned` is called when a task finds that the log has failed, and `on_end` after each task.
    """

    def __init__(
        self, disk: Disk, *, on_poisoned: Callable[[Exception], None], on_end: Callable[[], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._disk = disk
        self._on_poisoned = on_poisoned
        self._on_end = on_end
        # Tasks that wait or are in progress.
        self.count = 0

    def run(self, work: Callable[[], _T]) -> asyncio.Future[_T]:
        """Do `work` behind the writes that were submitted; return its result or exception."""
        future: asyncio.Future[_T] = self._loop.create_future()

        def done(outcome: _T | Exception) -> None:
            self.count -= 1
            if isinstance(outcome, LogPoisonedError):
                self._on_poisoned(outcome)
            if not future.done():
                if isinstance(outcome, Exception):
                    future.set_exception(outcome)
                else:
                    future.set_result(outcome)
            self._on_end()

        self.count += 1
        try:
            self._disk.submit(work, done)
        except RuntimeError as error:
            # No thread could be started.
            self._loop.call_soon(done, error)
        return future
