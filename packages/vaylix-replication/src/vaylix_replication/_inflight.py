"""Flow control: what is in flight to one member, and how much may be.

A link with a deep buffer accepts far more than it delivers within an election timeout, and
heartbeats may wait in the same buffer. So the window follows the measured rate: it holds what the
link delivers in two round trips and `queue_ticks` more. That keeps the link busy and its queue
short.

An acknowledgement after `elapsed` ticks, of a message that brought the bytes in flight to `queued`,
shows a rate of at least `queued / (elapsed + 1)`. A slow disk must not count as a long queue. So
the round trip, which includes the member's sync, is measured by messages with nothing ahead of
them; and it counts twice, since a message may also wait for the sync before its own.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from vaylix_replication._compiling import mypyc_attr

# So little delays no heartbeat, down to about 20 kB/s.
WINDOW_BYTES_MIN: Final = 8 * 1024
# Fills the smallest window alone, so that the round trip is measured again.
_MESSAGE_BYTES_MIN: Final = 2 * WINDOW_BYTES_MIN


@mypyc_attr(serializable=True)
class Inflight:
    """Unacknowledged messages, oldest first. Each ends at an index, or at a snapshot offset."""

    __slots__ = ("_round_trip_ticks", "_sent", "message_bytes_max", "size_bytes", "window_bytes")

    def __init__(self) -> None:
        # (end, cost, bytes ahead of it, tick, round)
        self._sent: deque[tuple[int, int, int, int, int]] = deque()
        self._round_trip_ticks = 0
        self.size_bytes = 0
        self.window_bytes = WINDOW_BYTES_MIN
        # Several messages fit into a larger window, so the link is never idle.
        self.message_bytes_max = _MESSAGE_BYTES_MIN

    def __len__(self) -> int:
        return len(self._sent)

    def add(self, end: int, cost_bytes: int, tick: int, round_number: int) -> None:
        """Record a message that was sent."""
        self._sent.append((end, cost_bytes, self.size_bytes, tick, round_number))
        self.size_bytes += cost_bytes

    def acknowledge(self, end: int, tick: int, queue_ticks: int) -> None:
        """Record that everything up to `end` has arrived, and adjust the window."""
        sent = self._sent
        while sent and sent[0][0] <= end:
            _, cost, ahead, sent_tick, _ = sent.popleft()
            self.size_bytes -= cost
            elapsed = tick - sent_tick
            if not ahead:
                self._round_trip_ticks = elapsed
            target_ticks = 2 * self._round_trip_ticks + queue_ticks
            window = (ahead + cost) * target_ticks // (elapsed + 1)
            # A message that was in time gives only a lower bound.
            if window > self.window_bytes or elapsed >= target_ticks:
                self.window_bytes = max(window, WINDOW_BYTES_MIN)
                self.message_bytes_max = max(window // 4, _MESSAGE_BYTES_MIN)

    def is_overtaken_by(self, round_number: int) -> bool:
        """Return whether the oldest message was sent before any message of this round."""
        return bool(self._sent) and self._sent[0][4] < round_number
