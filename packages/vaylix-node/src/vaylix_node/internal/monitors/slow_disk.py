"""A leader whose disk answers, but slowly: it applies a write only after its own sync.

One new entry at a time is followed until it is durable here. The disk is reported when many of them
in a row were slow, and until one is quick. The leader hands over if the others have also committed
each of them without it, several times sooner. On equal disks an entry waits for one or two syncs,
so no leader hands over when all disks are slow.

Only a leader begins a report: entries also wait on a follower that catches up with a good disk.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.members.leadership import transfer_to_best

if TYPE_CHECKING:
    from vaylix_node.internal.events import Events
    from vaylix_node.internal.raft.driver import Driver
    from vaylix_replication import Status


_PROBLEM: Final = "disk_slow"
_SLOW_MS: Final = 300
# So many entries in a row must be slow, and wait so long together: a busy moment is no slow disk.
_SAMPLES_MIN: Final = 8
_WAITED_MS_MIN: Final = 10_000
# The others must be so many times quicker than this node, and than the minimum election timeout.
_FACTOR: Final = 3
# Without writes nothing is known about the disk, so a report ends.
_IDLE_MS_MAX: Final = 60_000


@dataclass(slots=True)
class _Sample:
    """An entry that is not durable here yet; its ages are in ticks."""

    index: int
    term: int
    ticks: int = 0
    # Rounded up. None until the others have committed it for this leader.
    commit_ticks: int | None = None


class SlowDiskWatch:
    """Counts in ticks of the driver, so a process that gets no CPU time sees no slow disk."""

    def __init__(self, driver: Driver, events: Events) -> None:
        self._driver = driver
        self._events = events
        self._sample: _Sample | None = None
        self._last_index = 0
        self._idle_ms = 0.0
        # The slow samples in a row, their total time, and how many of the last ones the others
        # have committed much sooner.
        self._slow_count = 0
        self._waited_ms = 0.0
        self._behind_count = 0

    @property
    def _is_slow(self) -> bool:
        return self._slow_count >= _SAMPLES_MIN and self._waited_ms >= _WAITED_MS_MIN

    def tick(self, status: Status) -> None:
        """Follow the present sample, and begin the next."""
        has_new_entry, self._last_index = status.last_index > self._last_index, status.last_index
        if self._sample is not None:
            self._sample.ticks += 1
            self._follow(self._sample, status)
        if self._sample is not None:
            return
        self._idle_ms = 0.0 if has_new_entry else self._idle_ms + self._driver.status.tick_ms
        if self._idle_ms > _IDLE_MS_MAX or not (self._driver.status.is_leader or self._is_slow):
            self.end()
        elif has_new_entry:
            self._sample = _Sample(status.last_index, status.term)
            self._follow(self._sample, status)

    def end(self) -> None:
        """End the report, if there is one, and count anew."""
        if self._is_slow:
            self._events.resolve(_PROBLEM)
        self._slow_count, self._waited_ms, self._behind_count = 0, 0.0, 0

    def _follow(self, sample: _Sample, status: Status) -> None:
        driver = self._driver
        if status.term != sample.term:
            self._sample, self._behind_count = None, 0
        elif status.durable_index >= sample.index:
            self._sample = None
            self._record(sample)
        elif driver.status.is_leader and not sample.commit_ticks and status.commit >= sample.index:
            sample.commit_ticks = sample.ticks + 1
            # At this moment only voters with a quicker disk have the entry.
            if self._is_slow and self._behind_count >= _SAMPLES_MIN and transfer_to_best(driver):
                self._behind_count = 0
                self._events.warn("handing leadership over, since the disk of this node is slow")

    def _record(self, sample: _Sample) -> None:
        driver = self._driver.status
        waited_ms = sample.ticks * driver.tick_ms
        if waited_ms < _SLOW_MS:
            self.end()
            return
        self._slow_count += 1
        self._waited_ms += waited_ms
        quick_ticks = min(sample.ticks, driver.election_ticks_min) // _FACTOR
        is_behind = sample.commit_ticks is not None and sample.commit_ticks <= quick_ticks
        self._behind_count = self._behind_count + 1 if is_behind else 0
        if self._is_slow:
            self._events.report(
                _PROBLEM,
                f"writes to the log wait {self._waited_ms / self._slow_count / 1000:.1f} s for the "
                f"disk, which delays the clients of this node; check the volume of the data "
                f"directory",
            )
