"""PAUSE REPLICATION and RESUME REPLICATION: the data of a follower stays as it is for a while.

Others rely on a voter, so it goes on storing, acknowledging and voting, and only stops applying.
A read replica ignores what it is sent. An election and a restart end a pause.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol import ErrorCode, Ok, Reply

if TYPE_CHECKING:
    from vaylix_node.internal.raft.driver import Driver
    from vaylix_server.cluster.events import Events


class PauseControl:
    """Answers the two commands, and records them. Used on the loop's thread only."""

    def __init__(self, node_id: str, driver: Driver, events: Events) -> None:
        self._node_id = node_id
        self._driver = driver
        self._events = events
        self._is_recorded = False

    def begin(self) -> Reply:
        """Pause, unless this node leads: a leader follows no other node."""
        driver = self._driver
        status = driver.status.raft
        if status is None:
            message = "nothing is paused: this node belongs to no cluster yet; let it join first"
            return ErrorCode.INVALID_ARGUMENTS.reply(message)
        if driver.status.is_leader:
            self._events.inform("replication is not paused: this node leads")
            return Ok()
        driver.pause(ignores_messages=self._node_id not in status.configuration.voters)
        self._record("replication is paused")
        return Ok()

    def end(self) -> Reply:
        """Resume, if this node is paused."""
        self._driver.resume()
        self._record("replication continues")
        return Ok()

    def on_elected(self) -> None:
        """Record that the driver has ended a pause."""
        if self._is_recorded:
            self._record("replication continues, since this node was elected")

    def _record(self, line: str) -> None:
        self._is_recorded = is_paused = self._driver.status.is_paused
        self._events.inform(line)
        self._events.audit("replication_pause", {"paused": str(is_paused).lower()})
