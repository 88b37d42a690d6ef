"""The causes for which the manual allows the reset of a follower that has a cursor.

A follower that is reset at each interruption would keep all other promises. CLEAR and restores are
no causes here, since the application `Followers` checks only its mirrors after those.
"""

from bisect import bisect_left
from collections import defaultdict

from simulation.world.loop import unix_time

# Log time may be ahead of the real time by less than this.
_AHEAD_MS = 100

# When a server has last started, or installed a snapshot.
_restarted_at_ms = 0
# By history: its time and its total size, before each growth.
_sizes = defaultdict(list)


def on_restart(*_arguments):
    global _restarted_at_ms  # noqa: PLW0603
    _restarted_at_ms = 1000 * unix_time()


def on_growth(history):
    sizes = _sizes[history]
    if not sizes or sizes[-1] != (history.time_ms, history.total_bytes):
        sizes.append((history.time_ms, history.total_bytes))


def has_restart_since(time_ms):
    return time_ms <= _restarted_at_ms + _AHEAD_MS


def has_overflow_since(time_ms):
    """Whether any node has recorded more since this log time than its history holds."""
    for history, sizes in _sizes.items():
        index = bisect_left(sizes, (time_ms, 0))
        if index < len(sizes) and history.total_bytes - sizes[index][1] > history.size_bytes:
            return True
    return False
