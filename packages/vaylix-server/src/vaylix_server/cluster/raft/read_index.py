"""Reads of a leader that wait until others confirm that it still leads."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication.errors import RefusedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_replication import RaftNode, Ready

__all__ = ["Questions"]


class Questions:
    """Who waits, by the number of the question. Each hears of a time, or None when refused."""

    def __init__(self) -> None:
        self._waiting: dict[int, Callable[[int | None], None]] = {}
        self._last = 0

    def ask(self, node: RaftNode, time_ms: int, done: Callable[[int | None], None]) -> bool:
        """Ask; return whether an answer will come."""
        self._last += 1
        try:
            node.read_index(self._last, time_ms=time_ms)
        except RefusedError:
            return False
        self._waiting[self._last] = done
        return True

    def answer(self, ready: Ready) -> None:
        """Tell those whose answers are there."""
        for read in ready.reads:
            self._waiting.pop(read.context)(read.time_ms)
        for context in ready.reads_dropped:
            self._waiting.pop(context)(None)

    def drop(self) -> None:
        """Refuse all."""
        waiting, self._waiting = self._waiting, {}
        for done in waiting.values():
            done(None)
