"""The recent slow commands of this process, for SHOW SLOW. They hold neither keys nor values."""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

SLOW_COMMANDS_MAX: Final = 128


class SlowCommand(NamedTuple):
    """Requests of one connection that were answered together; `command` is the last."""

    username: str
    address: str
    port: str
    client_name: str
    ended_at_ms: int
    seconds: float
    command: str
    command_count: int

    def __str__(self) -> str:
        """Return the value of its entry; only the user name can hold spaces."""
        return (
            f"user={self.username} address={self.address} port={self.port} "
            f"time_ms={self.ended_at_ms} duration_us={round(self.seconds * 1e6)} "
            f"command={self.command} count={self.command_count} name={self.client_name}"
        )


class SlowLog:
    """Numbers the commands from 0. `recent` has the newest first."""

    def __init__(self) -> None:
        self.recent: deque[tuple[int, SlowCommand]] = deque(maxlen=SLOW_COMMANDS_MAX)

    def add(self, command: SlowCommand) -> None:
        """Keep a command, in place of the oldest if the log is full."""
        self.recent.appendleft((self.recent[0][0] + 1 if self.recent else 0, command))
