"""A write to the log that is not durable within the minimum election timeout.

Until the disk answers, the node is degraded and starts no election. A leader hands over, but only
to voters that can do without it: an election needs two syncs in a row, so one that is forced on a
single voter, on too few, or on disks that are all slow would leave the cluster without a leader.

The test is a no-op entry. The leader's own copy waits behind the stalled write, so a commit proves
that a majority without it is there, and the time to the commit shows how quick their disks are.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.members.leadership import transfer_to_best
from vaylix_node.internal.raft.successors import Cause
from vaylix_replication.errors import RefusedError

if TYPE_CHECKING:
    from vaylix_node.internal.events import Events
    from vaylix_node.internal.raft.driver import Driver


_PROBLEM: Final = "disk_stalled"
# The part of the minimum election timeout within which the others must commit the probe.
_QUICK_PART: Final = 3
# Without writes nothing is known about the disk, so a stall is forgotten.
_IDLE_MS_MAX: Final = 60_000


class StallWatch:
    """Counts in ticks of the driver, so a pause of the process is no stall."""

    def __init__(self, driver: Driver, events: Events, *, timeout_ticks: int) -> None:
        self._driver = driver
        self._events = events
        self._timeout_ticks = timeout_ticks
        # The write that the disk is busy with, and for how long.
        self._write_number: int | None = None
        self._ticks = 0
        # The index of the probe that is not committed yet, and when it was logged.
        self._probe: tuple[int, int] | None = None
        # Probes stay in memory until the disk answers, so the pause between them doubles.
        self._next_probe_at = 0
        self._pause_ticks = 1
        # The number of the last write that has stalled, and the last tick of its stall.
        self._last_stall: tuple[int, int] | None = None

    @property
    def has_stalled_last(self) -> bool:
        """Whether a write has stalled, and no later one has shown that the disk is quick again."""
        if self._last_stall is None:
            return False
        (number, tick), status = self._last_stall, self._driver.status
        is_recent = (status.tick_count - tick) * status.tick_ms < _IDLE_MS_MAX
        return is_recent and self._driver.write_count <= number

    def tick(self) -> None:
        """Look at the write in progress."""
        driver = self._driver
        number = driver.write_number
        if number is None or number != self._write_number:
            self._write_number = number
            self.end()
            return
        self._ticks += 1
        if self._ticks < self._timeout_ticks:
            return
        self._last_stall = number, driver.status.tick_count
        leads = driver.status.is_leader
        seconds = self._ticks * driver.status.tick_ms / 1000
        driver.abstain(abstains=True)
        self._events.report(
            _PROBLEM,
            f"a write to the log has waited {seconds:.1f} s for the "
            f"disk; until it answers, this node applies nothing and starts no election; check the "
            f"volume of the data directory, and the limit on open files",
            # A leader that stays is the only node to which clients can turn.
            stops_service=not leads,
        )
        if leads:
            self._seek_successor()

    def end(self) -> None:
        """End a stall, if there is one."""
        if self._ticks >= self._timeout_ticks:
            self._driver.abstain(abstains=False)
            self._events.resolve(_PROBLEM)
            self._probe, self._next_probe_at, self._pause_ticks = None, 0, 1
        self._ticks = 0

    def _seek_successor(self) -> None:
        driver, status = self._driver, self._driver.status.raft
        assert status is not None
        if self._probe is None:
            has_others = len(status.configuration.voters) > 1
            if has_others and self._ticks >= self._next_probe_at:
                with suppress(RefusedError):
                    driver.log_noop(b"")
                    self._probe = (status.last_index + 1, self._ticks)
            return
        index, logged_at = self._probe
        if status.commit < index:
            return
        self._probe = None
        self._next_probe_at = self._ticks + self._pause_ticks
        self._pause_ticks *= 2
        is_quick = self._ticks - logged_at <= max(self._timeout_ticks // _QUICK_PART, 1)
        quick = {peer.node_id for peer in status.peers if peer.match >= index}
        if is_quick and transfer_to_best(driver, Cause.STALLED_WRITES, among=quick):
            self._events.warn("handing leadership over, since the disk of this node has stalled")
