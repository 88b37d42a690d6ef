"""What every node logs about elections: that it has no leader, who leads, and the majority.

Each line is written once for each period without a leader, however many elections fail in it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_replication import Role

if TYPE_CHECKING:
    from vaylix_node.internal.events import Events
    from vaylix_node.internal.options import Options
    from vaylix_node.internal.raft.status import DriverStatus
    from vaylix_replication import Status


class ElectionLog:
    """Compares the status of the core from tick to tick. Used on the loop's thread only."""

    def __init__(self, options: Options, driver: DriverStatus, events: Events) -> None:
        self._driver = driver
        self._events = events
        self._timeout_min_ms = options.election_min_ms
        self._timeout_max_ms = options.election_max_ms
        self._tick = 0
        # The status of the last tick if it had a leader, and the tick since which there is none.
        self._led: Status | None = None
        self._leaderless_tick = 0
        self._has_stood = False
        self._has_lost_majority = False

    def tick(self) -> None:
        """Log the changes since the last tick of the driver."""
        driver = self._driver
        self._tick = driver.tick_count
        status = driver.raft
        assert status is not None
        if driver.ignores_messages:
            self._leaderless_tick = self._tick
        # A read replica keeps the name of a leader that has gone.
        elif status.leader_id is not None and (
            status.role is Role.LEADER
            or status.contact_ticks * driver.tick_ms <= self._timeout_max_ms
        ):
            self._note_leader(status)
        else:
            self._note_no_leader(status)

    @property
    def _leaderless_ms(self) -> float:
        return (self._tick - self._leaderless_tick) * self._driver.tick_ms

    def _note_leader(self, status: Status) -> None:
        before, self._led = self._led, status
        if self._has_lost_majority:
            seconds = round(self._leaderless_ms / 1000)
            self._events.inform(f"a majority is back, after {seconds} s without a leader")
        self._has_stood = self._has_lost_majority = False
        # A leader logs its own election.
        if status.role is not Role.LEADER and (before is None or before.term != status.term):
            self._events.inform(
                f"{status.leader_id} leads in term {status.term}; this node follows"
            )

    def _note_no_leader(self, status: Status) -> None:
        before, self._led = self._led, None
        if before is not None:
            self._leaderless_tick = self._tick
            self._note_loss(before, status)
        if status.role is not Role.FOLLOWER and not self._has_stood:
            self._has_stood = True
            self._events.inform(f"this node stands for election after term {status.term}")
        # One election may be split; the next has ended by then.
        if not self._has_lost_majority and self._leaderless_ms > 2 * self._timeout_max_ms:
            self._lose_majority(status, f"no leader for {round(self._leaderless_ms / 1000)} s")

    def _note_loss(self, before: Status, status: Status) -> None:
        if before.role is not Role.LEADER:
            if status.term == before.term:
                self._events.warn(f"lost contact with {before.leader_id}, the leader")
            return
        voters = before.configuration.voters
        silent = [
            peer.node_id
            for peer in before.peers
            if peer.node_id in voters
            and peer.contact_ticks * self._driver.tick_ms >= self._timeout_min_ms
        ]
        if 2 * len(silent) >= len(voters):
            self._lose_majority(status, f"stepped down: no answer from {', '.join(silent)}")
        else:
            self._events.inform(f"this node no longer leads after term {before.term}")

    def _lose_majority(self, status: Status, what: str) -> None:
        self._has_lost_majority = True
        count = len(status.configuration.voters)
        # A node that has just been added knows no members yet.
        needed = f"{count // 2 + 1} of {count} voters" if count else "most voters"
        self._events.warn(
            f"no majority is in reach ({what}); writes and current reads need {needed}"
        )
