"""Finds out that large messages to a node get lost, as with a wrong MTU.

Time alone cannot distinguish that from a slow link or disk, but those break no connection. So the
proof is a link for entries that keeps breaking, while the link for heartbeats holds.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_node.internal.network.peers import Peers
    from vaylix_node.internal.options import Options


class BreakSeries:
    """The breaks of the link for entries to one node, from now on. Times are in milliseconds."""

    def __init__(self, options: Options, peers: Peers, name: str) -> None:
        self._peers = peers
        self._name = name
        # The first break comes an election timeout after the write. A slow proxy breaks the link,
        # too, and may still deliver, so the series must last until the write has failed anyway.
        self._span_ms = max(
            options.election_min_ms, options.write_timeout_ms - options.election_max_ms
        )
        self._heartbeat_breaks, self._entry_breaks = peers.break_counts(name)
        self._first_ms: float | None = None
        self.last_ms = 0.0

    @property
    def proves_loss(self) -> bool:
        """Whether the link has kept breaking for long enough."""
        return self._first_ms is not None and self.last_ms - self._first_ms >= self._span_ms

    def observe(self, now_ms: float) -> None:
        """Record the breaks since the last call. One of the other link begins the series anew."""
        heartbeat_breaks, entry_breaks = self._peers.break_counts(self._name)
        if heartbeat_breaks != self._heartbeat_breaks:
            self._first_ms = None
        elif entry_breaks != self._entry_breaks:
            self._first_ms = now_ms if self._first_ms is None else self._first_ms
            self.last_ms = now_ms
        self._heartbeat_breaks, self._entry_breaks = heartbeat_breaks, entry_breaks
