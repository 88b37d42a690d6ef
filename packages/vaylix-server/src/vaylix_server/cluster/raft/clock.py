"""The time of a cluster: that of its leader, checked against the clocks of the other nodes.

A node whose clock runs a year ahead must not carry that time into the cluster, where it would stay:
every key with a TTL would expire, and time never goes back. So each handshake gives a node the
clock skew to that peer. A leader whose clock is far from the median uses the median. Followers use
the time that the leader sends.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_server.system.clock import TimeKeeper

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["ClusterClock", "Times"]

# Clocks that are synchronised differ by less, and a correction makes the time jump.
OFFSET_MS_MAX: Final = 60_000


class ClusterClock:
    """The wall clock of this node, corrected by those of the others; in Unix milliseconds."""

    def __init__(self, *, wall_ms: Callable[[], int], elapsed_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._elapsed_ms = elapsed_ms
        # The clocks of others minus the elapsed time: the wall clock here may be set meanwhile.
        self._offsets_ms: dict[str, int] = {}
        # What the leader has sent, or a batch was stamped with: the time of reads here.
        self.time_ms = 0

    @property
    def offset_ms(self) -> int:
        """How far this clock is ahead of the median; 0 within `OFFSET_MS_MAX`."""
        return -self.correction_ms

    @property
    def is_far_off(self) -> bool:
        """Whether this clock is too far away from the others to be used."""
        return self.correction_ms != 0

    def now(self) -> int:
        """Return the latest time that this node has heard of."""
        return self.time_ms

    def own_ms(self) -> int:
        """Return what the clock of this node says."""
        return self._wall_ms()

    def observe(self, node_id: str, wall_ms: int) -> None:
        """Record what the clock of another node says now."""
        self._offsets_ms[node_id] = wall_ms - self._elapsed_ms()

    @property
    def correction_ms(self) -> int:
        """How far this clock is behind the median; 0 within `OFFSET_MS_MAX`.

        Of two in the middle the earlier one counts: time that has run ahead cannot be taken back.
        """
        own = self._wall_ms() - self._elapsed_ms()
        offsets = sorted([own, *self._offsets_ms.values()])
        middle = offsets[(len(offsets) - 1) // 2] - own
        return middle if abs(middle) > OFFSET_MS_MAX else 0

    def lead(self, start_ms: int) -> TimeKeeper:
        """Return the clock of a leader, which continues from `start_ms`."""
        return TimeKeeper(
            wall_ms=lambda: self._wall_ms() + self.correction_ms,
            elapsed_ms=self._elapsed_ms,
            start_ms=start_ms,
        )


class Times:
    """The Raft timeouts in ticks of about 100 ms, the unit of the core."""

    def __init__(self, *, heartbeat_ms: int, election_min_ms: int, election_max_ms: int) -> None:
        self.heartbeat_ticks = max(1, round(heartbeat_ms / 100))
        tick_ms = heartbeat_ms / self.heartbeat_ticks
        self.tick_seconds = tick_ms / 1000
        self.election_ticks_min = max(self.heartbeat_ticks + 1, round(election_min_ms / tick_ms))
        self.election_ticks_max = max(self.election_ticks_min + 1, round(election_max_ms / tick_ms))
