"""Read index requests: reads that wait until a majority confirms that this node still leads."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication.errors import RefusedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_replication import RaftNode, Ready


class ReadIndexRequests:
    """The pending requests by id. Each callback gets the time of the read, or None if refused."""

    def __init__(self) -> None:
        self._waiting: dict[int, Callable[[int | None], None]] = {}
        self._last = 0

    def submit(self, node: RaftNode, time_ms: int, done: Callable[[int | None], None]) -> bool:
        """Start a request; return whether `done` will be called."""
        self._last += 1
        try:
            node.read_index(self._last, time_ms=time_ms)
        except RefusedError:
            return False
        self._waiting[self._last] = done
        return True

    def resolve(self, ready: Ready) -> None:
        """Call back the requests that were confirmed or dropped."""
        for read in ready.reads:
            self._waiting.pop(read.context)(read.time_ms)
        for context in ready.reads_dropped:
            self._waiting.pop(context)(None)

    def drop(self) -> None:
        """Refuse all."""
        waiting, self._waiting = self._waiting, {}
        for done in waiting.values():
            done(None)
