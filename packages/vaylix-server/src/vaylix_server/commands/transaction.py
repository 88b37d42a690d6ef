"""The queue between MULTI and EXEC.

Commands are checked when they are queued; EXEC logs and applies them as one. The settings limit
their number, and the size of a log entry limits their bytes. So a command that would make EXEC
impossible is refused when it is queued.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage.operations import keys_of

if TYPE_CHECKING:
    from vaylix_storage.commands import SimpleCommand


# A log entry has at most 16 MiB; 1 MiB is more than enough for everything beside the payloads.
QUEUED_BYTES_MAX = 15 * 1024 * 1024
# About what the objects of a key and its value take beside their bytes.
_KEY_OVERHEAD_BYTES = 160


class Transaction:
    """One open transaction. Times are monotonic seconds."""

    __slots__ = ("_queue_max", "_started", "commands", "has_writes", "held_bytes", "queued_bytes")

    def __init__(self, *, started: float, queue_max: int) -> None:
        self._started = started
        self._queue_max = queue_max
        self.queued_bytes = 0
        # An estimate of its memory.
        self.held_bytes = 0
        self.commands: list[SimpleCommand] = []
        self.has_writes = False

    def is_older_than(self, seconds: int, now: float) -> bool:
        """Return whether the transaction has been open for more than `seconds`."""
        return now - self._started > seconds

    def can_queue(self, payload_bytes: int) -> bool:
        """Return whether one more command of that size fits. MULTI itself counts as one."""
        return (
            len(self.commands) + 1 < self._queue_max
            and self.queued_bytes + payload_bytes <= QUEUED_BYTES_MAX
        )

    def add(self, command: SimpleCommand, payload_bytes: int, *, is_write: bool) -> None:
        """Queue a command that fits."""
        assert self.can_queue(payload_bytes)
        self.commands.append(command)
        self.queued_bytes += payload_bytes
        self.held_bytes += payload_bytes + _KEY_OVERHEAD_BYTES * len(keys_of(command))
        self.has_writes = self.has_writes or is_write
