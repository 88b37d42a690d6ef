"""Stores the commit index of a node that is idle or stops.

The index reaches the disk with the next entry. Without one, a node that restarts and finds no
majority would not apply its last entries. A busy node needs no extra write.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_node.internal.raft.driver import Driver

_IDLE_SECONDS: Final = 0.5
# A disk that hangs delays a stop by no more than this.
_STOP_SECONDS: Final = 1.0
_POLL_SECONDS: Final = 0.005


class CommitWatch:
    """Used on the loop's thread only."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._log_end = (0, 0)
        self._changed_at = 0.0

    def tick(self) -> None:
        """Store the index if the log has not changed for a while."""
        driver = self._driver
        log_end, now = driver.status.log_end, driver.status.now()
        if log_end != self._log_end or driver.write_number is not None:
            self._log_end, self._changed_at = log_end, now
        elif now - self._changed_at >= _IDLE_SECONDS:
            driver.store_commit()

    async def flush(self) -> None:
        """Store the index now, since a driver that stops drops the writes that wait."""
        driver, status = self._driver, self._driver.status
        deadline = status.now() + _STOP_SECONDS
        driver.store_commit()
        # The driver begins the write in the next turn.
        await asyncio.sleep(0)
        while status.is_running and driver.write_number is not None and status.now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_SECONDS)
