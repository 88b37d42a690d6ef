"""The time of a group: that of its leader, which goes by the clocks of several nodes.

A node whose clock runs a year ahead must not carry that time into the group, where it would stay:
every key with an expiry would die, and time never goes back. So each node learns, with each
greeting, how far the clocks of the others are from its own. A leader whose clock is far away from
the middle one goes by that. Followers have no say: they go by what the leader tells them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_server.system.clock import TimeKeeper

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["GroupClock", "Times"]

# Clocks that are synchronised differ by less, and a jump of the time has its price as well.
OFFSET_MS_MAX: Final = 60_000


class GroupClock:
    """The wall clock of this node, corrected by those of the others; in Unix milliseconds."""

    def __init__(self, *, wall_ms: Callable[[], int], elapsed_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._elapsed_ms = elapsed_ms
        # The clocks of others minus the elapsed time: the wall clock here may be set meanwhile.
        self._offsets_ms: dict[str, int] = {}
        # What the leader has told, or a batch was stamped with: the time of reads here.
        self.time_ms = 0

    @property
    def offset_ms(self) -> int:
        """How far this clock is ahead of the middle one of the group, if that is much."""
        return -self.correction_ms

    @property
    def is_far_off(self) -> bool:
        """Whether this clock is too far away from the others to go by it."""
        return self.correction_ms != 0

    def now(self) -> int:
        """Return the latest time that this node has heard of."""
        return self.time_ms

    def own_ms(self) -> int:
        """Return what the clock of this node says."""
        return self._wall_ms()

    def note(self, node_id: str, wall_ms: int) -> None:
        """Take note of what the clock of another node says now."""
        self._offsets_ms[node_id] = wall_ms - self._elapsed_ms()

    @property
    def correction_ms(self) -> int:
        """How far this clock is behind the middle one of all; 0 when that is not much.

        Of two in the middle the earlier one counts: time that has run ahead cannot be taken back.
        """
        own = self._wall_ms() - self._elapsed_ms()
        offsets = sorted([own, *self._offsets_ms.values()])
        middle = offsets[(len(offsets) - 1) // 2] - own
        return middle if abs(middle) > OFFSET_MS_MAX else 0

    def lead(self, start_ms: int) -> TimeKeeper:
        """Return the clock of a leader, which goes on from `start_ms`."""
        return TimeKeeper(
            wall_ms=lambda: self._wall_ms() + self.correction_ms,
            elapsed_ms=self._elapsed_ms,
            start_ms=start_ms,
        )


class Times:
    """The times of a group in ticks of about 100 ms, the unit of the core."""

    def __init__(self, *, heartbeat_ms: int, election_min_ms: int, election_max_ms: int) -> None:
        self.heartbeat_ticks = max(1, round(heartbeat_ms / 100))
        tick_ms = heartbeat_ms / self.heartbeat_ticks
        self.tick_seconds = tick_ms / 1000
        self.election_ticks_min = max(self.heartbeat_ticks + 1, round(election_min_ms / tick_ms))
        self.election_ticks_max = max(self.election_ticks_min + 1, round(election_max_ms / tick_ms))
