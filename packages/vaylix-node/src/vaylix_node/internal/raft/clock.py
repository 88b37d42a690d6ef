"""The time of a cluster: kept by its leader, and continued by the next one without a step.

The wall clock of a new leader must not decide what has expired: a clock that is 45 s ahead would
free every lock at a failover, and one that is a year ahead would expire every key for good. So:

* Every node remembers the latest time that it has heard of a leader, and how long ago that was.
  Nodes tell each other that and their wall clocks, in the handshake and then every second. So a
  candidate knows what its voters have heard, even if it has only just started.
* A new leader continues from that time plus the time since. Only if no one has heard any, as after
  a start of all nodes, it begins at the median of the wall clocks, or at log time if that is later.
* A leader follows the median as a standalone server follows its wall clock; see `system.clock`.
* Other nodes read at the time with which they would begin to lead. It goes on without a leader.
  It hides expired keys and removes none: only the time of a batch does that.

A time that was heard is old by the delay of its message, so a failover can prolong a lifetime a
little, and does not shorten it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

from vaylix_node.internal.system.clock import REPORTED_OFFSET_MS, SLEW_PERIOD_MS, TimeKeeper

if TYPE_CHECKING:
    from collections.abc import Callable, Container


# The term of a leader, its time, and how many milliseconds ago it had that time.
Heard: TypeAlias = tuple[int, int, int]

# The clocks of others are known only as of a moment ago, so a smaller offset may be none.
_PRECISION_MS: Final = 500


class ClusterClock:
    """The time of the cluster as this node knows it; in Unix milliseconds."""

    def __init__(self, *, wall_ms: Callable[[], int], elapsed_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._elapsed_ms = elapsed_ms
        # The clocks of others minus the elapsed time: the wall clock here may be set meanwhile.
        self._offsets_ms: dict[str, int] = {}
        self._sorted_offsets_ms: list[int] = []
        # The latest time of a leader, 0 if none was heard; its term; the elapsed time then.
        self._heard_ms = 0
        self._heard_term = 0
        self._heard_at_ms = 0
        # Set while this node leads.
        self._keeper: TimeKeeper | None = None
        self._read_ms = 0
        # The time of the Raft core: that of the log, or a later one that a message has brought.
        self.time_ms = 0

    @property
    def offset_ms(self) -> int:
        """How far the wall clock of this node is ahead of the time of the cluster."""
        return self._wall_ms() - (self.now() if self._keeper is None else self._keeper.now())

    @property
    def is_far_off(self) -> bool:
        """Whether an operator should check the wall clocks."""
        return abs(self.offset_ms) > REPORTED_OFFSET_MS

    def now(self) -> int:
        """Return the time of reads. It does not go back once a leader was heard of."""
        if self._keeper is not None:
            return self.time_ms
        if not self._heard_ms:
            # Not remembered: the wall clock may be wrong, and a leader will correct it.
            return self._estimate_ms()
        self._read_ms = max(self._read_ms, self._estimate_ms())
        return self._read_ms

    # Wall clocks

    def own_ms(self) -> int:
        """Return what the clock of this node says."""
        return self._wall_ms()

    def observe(self, node_id: str, wall_ms: int) -> None:
        """Record what the clock of another node says now."""
        self._offsets_ms[node_id] = wall_ms - self._elapsed_ms()
        self._sorted_offsets_ms = sorted(self._offsets_ms.values())

    def retain(self, members: Container[str]) -> None:
        """Forget the clocks of all other nodes."""
        self._offsets_ms = {name: ms for name, ms in self._offsets_ms.items() if name in members}
        self._sorted_offsets_ms = sorted(self._offsets_ms.values())

    def median_ms(self) -> int:
        """Return the median of the wall clocks.

        Of two in the middle the earlier one counts: time that has run ahead cannot be taken back.
        """
        wall, elapsed = self._wall_ms(), self._elapsed_ms()
        others, median = self._sorted_offsets_ms, wall
        # The median is this clock, limited to the range between the middle two of the others.
        middle = len(others) // 2
        if others:
            median = min(median, elapsed + others[middle])
        if middle:
            median = max(median, elapsed + others[middle - 1])
        return median if abs(median - wall) > _PRECISION_MS else wall

    # The time of leaders

    @property
    def heard(self) -> Heard | None:
        """What this node tells others of the time; None if it has heard none since its start."""
        if self._keeper is not None:
            return self._heard_term, self._keeper.now(), 0
        if not self._heard_ms:
            return None
        return self._heard_term, self._heard_ms, self._elapsed_ms() - self._heard_at_ms

    def hear(self, term: int, time_ms: int, age_ms: int = 0) -> None:
        """Record the time that a leader had `age_ms` ago, unless a later one is known."""
        if not time_ms or self._keeper is not None:
            return
        if term > self._heard_term or (term == self._heard_term and time_ms > self._heard_ms):
            self._heard_term, self._heard_ms = term, time_ms
            self._heard_at_ms = self._elapsed_ms() - age_ms
        elif age_ms and term == self._heard_term and time_ms == self._heard_ms:
            # The message may have waited here, as while this process was frozen.
            self._heard_at_ms = min(self._heard_at_ms, self._elapsed_ms() - age_ms)

    def lead(self, term: int, time_ms: int) -> TimeKeeper:
        """Return the clock of this node as a leader, which begins at `time_ms` or later."""
        self.time_ms = time_ms
        self._keeper = TimeKeeper(
            wall_ms=self.median_ms,
            elapsed_ms=self._elapsed_ms,
            start_ms=self._estimate_ms(),
            is_running=True,
        )
        self._heard_term, self.time_ms = term, self._keeper.now()
        return self._keeper

    def follow(self) -> None:
        """Go on from the time that this node had as a leader."""
        assert self._keeper is not None
        self._heard_ms, self._heard_at_ms = self._keeper.now(), self._elapsed_ms()
        self._keeper = None

    def _estimate_ms(self) -> int:
        if not self._heard_ms:
            return max(self.time_ms, self.median_ms())
        estimate = self._heard_ms + self._elapsed_ms() - self._heard_at_ms
        # The leader went on after it was heard, and may have slewed back to the median meanwhile.
        slewed = (self.time_ms - self._heard_ms) // (SLEW_PERIOD_MS - 1)
        if slewed > 0:
            estimate = max(estimate - slewed, min(estimate, self.median_ms()))
        return max(self.time_ms, estimate)


class Times:
    """The Raft timeouts in ticks of about 100 ms, the unit of the core."""

    def __init__(self, *, heartbeat_ms: int, election_min_ms: int, election_max_ms: int) -> None:
        self.heartbeat_ticks = max(1, round(heartbeat_ms / 100))
        tick_ms = heartbeat_ms / self.heartbeat_ticks
        self.tick_seconds = tick_ms / 1000
        self.election_ticks_min = max(self.heartbeat_ticks + 1, round(election_min_ms / tick_ms))
        self.election_ticks_max = max(self.election_ticks_min + 1, round(election_max_ms / tick_ms))
