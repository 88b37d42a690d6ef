"""Allows one iteration over the whole state at a time, and pauses full garbage collections."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from vaylix_protocol import ErrorCode
from vaylix_server.snapshots.gc_tuning import GcPause
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from vaylix_storage.backend import Storage


class StateReplacedError(StorageError):
    """A snapshot of the leader has ended an iteration. Clients know this code as one to retry."""

    code = ErrorCode.NOT_LEADER.code
    name = ErrorCode.NOT_LEADER.title

    def __init__(self) -> None:
        super().__init__(
            "this follower has replaced its data with a snapshot of the leader; try again"
        )


class IterationLock:
    """Shared by snapshots, backups, restores and digests; for the loop's thread."""

    def __init__(self, storage: Storage) -> None:
        self._snapshots = storage.snapshots
        self._lock = asyncio.Lock()
        # Ends an iteration that runs without the lock, and yields to any other.
        self.cancel_background: Callable[[], None] | None = None
        # A due snapshot waits for the end of that iteration, so no further one may begin.
        self.is_snapshot_due = False

    @property
    def is_free(self) -> bool:
        """Whether an iteration may begin without the lock."""
        return not (self._lock.locked() or self.is_snapshot_due or self.cancel_background)

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """For an iteration over all keys, of which there can be one at a time."""
        async with self._lock:
            if self.cancel_background is not None:
                self.cancel_background()
            with GcPause():
                yield

    def is_replaced(self, index: int) -> bool:
        """Return whether there is a snapshot of a later entry."""
        current = self._snapshots.current
        return current is not None and current.index > index

    def check(self, index: int) -> None:
        """End the iteration over the state of this entry if a leader has replaced that state.

        It would keep all old keys in memory beside the new ones. This node takes no snapshot during
        another iteration, so a later one was installed.
        """
        if self.is_replaced(index):
            raise StateReplacedError
