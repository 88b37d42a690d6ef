"""Shares the worker between batches, by time and not by message.

A batch needs a message for each script if the scripts need checks, or have other commands between
them. With a plain lock, each of these messages would wait for a slow script of another user.
"""

from __future__ import annotations

import asyncio
from time import monotonic


class WorkerLock:
    """A task keeps this lock if it comes back without having waited, until its time slice ends."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._task: object = None
        self._ends_at = 0.0
        self._release: asyncio.Handle | None = None

    async def acquire(self, seconds: float) -> None:
        """Go on with the time slice of this task, or wait for a new one of this length."""
        task = asyncio.current_task()
        if self._release is not None and task is self._task and monotonic() < self._ends_at:
            self._release.cancel()
            self._release = None
            return
        await self._lock.acquire()
        self._task, self._ends_at = task, monotonic() + seconds

    def release_soon(self) -> None:
        """End the time slice as soon as this task waits for anything."""
        self._release = asyncio.get_running_loop().call_soon(self._end)

    def _end(self) -> None:
        self._task = self._release = None
        self._lock.release()
