"""Decides when a leader sends its commit index in a message of its own.

Each append carries the commit index, so the message is needed only when the writes pause. While
they go on, the timer is not reset for each of them: it fires at growing intervals.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_node.internal.raft.backlog import Backlog


# Longer than a nearby client takes from a reply to its next write.
_PAUSE_SECONDS: Final = 0.002
_DELAY_SECONDS_MAX: Final = 0.01


class CommitTimer:
    """Calls `announce` after a commit that no batch has followed. For the loop's thread only."""

    def __init__(
        self, backlog: Backlog, now: Callable[[], float], announce: Callable[[], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._backlog = backlog
        self._now = now
        self._announce = announce
        self._is_running = False
        self._delay_seconds = _PAUSE_SECONDS
        self._committed_at = 0.0

    def on_commit(self, now: float) -> None:
        """Record a commit."""
        self._committed_at = now
        if not self._is_running:
            self._start()

    def _start(self) -> None:
        self._is_running = True
        self._loop.call_later(self._delay_seconds, self._check, self._committed_at)

    def _check(self, started_for: float) -> None:
        self._is_running = False
        last = self._committed_at
        # The first test is for a timer that fires early: uvloop rounds to milliseconds.
        has_paused = last == started_for or self._now() - last >= _PAUSE_SECONDS
        if has_paused and not self._backlog:
            self._delay_seconds = _PAUSE_SECONDS
            self._announce()
            return
        self._delay_seconds = min(2 * self._delay_seconds, _DELAY_SECONDS_MAX)
        # Otherwise the next commit starts the timer.
        if not self._backlog:
            self._start()
