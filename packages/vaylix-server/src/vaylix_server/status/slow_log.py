"""The recent slow commands of this process, for SHOW SLOW. They hold no values."""

from collections import deque
from typing import Final, NamedTuple
from urllib.parse import quote

from vaylix_protocol.grammar import escape_controls
from vaylix_server.access import KeyCover

SLOW_COMMANDS_MAX: Final = 128
SHOWN_KEY_BYTES_MAX: Final = 128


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
    # Whole, since a grant may depend on its end. Empty if the command has none.
    key: bytes

    def text(self, readable: KeyCover | None) -> str:
        """Return the value of its entry; only the user name can hold spaces."""
        is_shown = self.key and readable is not None and readable.has_all((self.key,))
        key = escape_controls(self.key[:SHOWN_KEY_BYTES_MAX].decode(errors="backslashreplace"))
        key += "..." * (len(self.key) > SHOWN_KEY_BYTES_MAX)
        return (
            f"user={self.username} address={self.address} port={self.port} "
            f"time_ms={self.ended_at_ms} duration_us={round(self.seconds * 1e6)} "
            f"command={self.command} count={self.command_count} name={self.client_name}"
        ) + (f" key={quote(key, safe='/:@')}" if is_shown else "")


class SlowLog:
    """Numbers the commands from 0. `recent` has the newest first."""

    def __init__(self, threshold_seconds: float) -> None:
        # 0 turns the log off.
        self.threshold_seconds = threshold_seconds
        self.recent: deque[tuple[int, SlowCommand]] = deque(maxlen=SLOW_COMMANDS_MAX)

    def add(self, command: SlowCommand) -> None:
        """Keep a command, in place of the oldest if the log is full."""
        self.recent.appendleft((self.recent[0][0] + 1 if self.recent else 0, command))
