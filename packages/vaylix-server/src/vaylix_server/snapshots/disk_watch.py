"""Watching the disk of a running server: its data directory, and the space that is left.

Both are checked once a second, between two batches. A directory that was removed or replaced fails
the log, so no write is acknowledged any more. When space runs short, history that recovery does not
need is removed, and snapshots are taken earlier, so that more of the log becomes history.

A log that has failed for lack of space stays failed. Once there is space again only a restart is
missing, and the liveness probe asks for it. Other failures of the disk are left to an operator,
since memory may hold the last copy of the data.
"""

from __future__ import annotations

import asyncio
import errno
import math
from functools import partial
from typing import TYPE_CHECKING

from vaylix_storage.errors import LogPoisonedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.settings import Settings
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.telemetry.problems import Problems
    from vaylix_server.write.write_path import WritePath
    from vaylix_storage import DiskSpace
    from vaylix_storage.backend import DiskPort, Storage


INTERVAL_SECONDS = 1.0
# On a small disk, a tenth is enough for the log until the next snapshot.
_LOG_PART = 10
# Enough for a start and its first writes.
_RESTART_BYTES = 64 * 1024 * 1024


class DiskSpaceWatch:
    """Polls the disk of a storage. All methods run on the loop's thread.

    `missing_bytes` is how much less free space there is than wanted; `on_poll` is called each time
    that `poll` has measured it.
    """

    def __init__(
        self,
        storage: Storage,
        write_path: WritePath,
        settings: Settings,
        metrics: Metrics,
        problems: Problems,
        on_poll: Callable[[], None],
    ) -> None:
        self._disk = storage.disk
        self._write_path = write_path
        self._snapshot_wal_bytes = settings.snapshot_wal_bytes
        self._metrics = metrics
        self._problems = problems
        self._on_poll = on_poll
        self._next_at = 0.0
        self._is_polling = False
        self.missing_bytes = 0
        # How much more free space there is than wanted; none before the first poll.
        self.spare_bytes = math.inf if self._disk is None else -math.inf

    @property
    def freed_bytes(self) -> int:
        """By how much appends have shortened the log so far, since the disk was full."""
        return 0 if self._disk is None else self._disk.freed_bytes

    def poll(self, now_seconds: float) -> None:
        """Check the disk if the interval has passed."""
        if self._disk is None or self._is_polling or now_seconds < self._next_at:
            return
        self._next_at = now_seconds + INTERVAL_SECONDS
        self._is_polling = True
        if self._write_path.failure_errno == errno.ENOSPC:
            polled = asyncio.get_running_loop().run_in_executor(None, self._disk.space)
            polled.add_done_callback(self._end_after_failure)
        else:
            polled = self._write_path.between_batches(partial(_poll, self._disk))
            polled.add_done_callback(self._end)

    async def is_nearly_full(self) -> bool:
        """Check now whether space is missing. Raises StorageError and OSError."""
        if self._disk is not None:
            self._note(await self._write_path.between_batches(partial(_poll, self._disk)))
        return self.missing_bytes > 0

    async def plan_space(self) -> int:
        """Check now, and plan to remove history; return how many bytes will still be missing.

        Raises StorageError and OSError.
        """
        disk = self._disk
        if disk is None or not await self.is_nearly_full():
            return 0
        missing_bytes = self.missing_bytes
        freed = await self._write_path.between_batches(lambda: disk.plan_room(missing_bytes))
        return max(missing_bytes - freed, 0)

    async def plan_snapshot(self, size_bytes: int) -> bool:
        """Plan to remove history until such a snapshot fits; return whether any will go.

        Raises StorageError and OSError.
        """
        disk = self._disk
        if disk is None:
            return False

        def plan() -> int:
            total, free = disk.space()
            missing_bytes = wanted_bytes(size_bytes, total, self._snapshot_wal_bytes) - free
            # A quota does not show in the free space.
            return disk.plan_room(missing_bytes if missing_bytes > 0 else size_bytes)

        return await self._write_path.between_batches(plan) > 0

    def _end(self, done: asyncio.Future[DiskSpace]) -> None:
        self._is_polling = False
        if done.cancelled():
            return
        error = done.exception()
        if error is None:
            self._note(done.result())
            self._on_poll()
        elif isinstance(error, LogPoisonedError) and self._write_path.failure is None:
            # A member of a cluster finds out by its next write only.
            self._problems.report("log_failed", str(error), stops_service=True)

    def _end_after_failure(self, done: asyncio.Future[DiskSpace]) -> None:
        self._is_polling = False
        if done.cancelled() or done.exception() is not None:
            return
        space = done.result()
        self._note(space)
        if not self.missing_bytes and space.free > min(_RESTART_BYTES, space.total // _LOG_PART):
            text = "the disk has space again; restart the server"
            self._problems.report("restart_needed", text, stops_service=True, needs_restart=True)
        else:
            self._problems.resolve("restart_needed")

    def _note(self, space: DiskSpace) -> None:
        assert self._disk is not None
        wanted = wanted_bytes(self._disk.snapshot_bytes, space.total, self._snapshot_wal_bytes)
        # Some file systems do not know their size.
        self.missing_bytes = max(wanted - space.free, 0) if space.total else 0
        self.spare_bytes = space.free - wanted if space.total else math.inf
        self._metrics.disk_free_bytes, self._metrics.disk_total_bytes = space.free, space.total
        used_percent = 100 - 100 * space.free // max(space.total, 1)
        self._metrics.disk_used_percent = used_percent if self.missing_bytes else 0


def wanted_bytes(snapshot_bytes: int, total_bytes: int, log_bytes: int) -> int:
    """Return the space for the log until the next snapshot, and for that snapshot."""
    return snapshot_bytes + min(log_bytes, total_bytes // _LOG_PART)


def _poll(disk: DiskPort) -> DiskSpace:
    disk.check_place()
    return disk.space()
