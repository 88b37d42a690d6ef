"""The jumps of log time that the manual allows.

A late message before a failover leaves log time behind. A start of all nodes ends that lag by a
jump to the wall clock, so keys, locks and sessions expire earlier by the lag.
"""

from simulation.world.loop import loop, unix_time

# A client counts its lock as lost after 0.9 of the TTL, and log time may run 1 % fast.
_LOCK_MARGIN = 0.09

# How far each leader began behind the real time.
_lags_seconds = [0]
# The moment and the seconds of each jump.
_jumps = []


def on_new_leader(clock, _term, time_ms):
    if clock.heard is None:
        lag_seconds = unix_time() - max(time_ms, clock.median_ms()) / 1000
        # Only the end of a lag is allowed. A jump beyond the real time is a fault of the server.
        _jumps.append((loop.now, max(0, _lags_seconds[-1] - max(0, lag_seconds))))
    else:
        _, heard_ms, age_ms = clock.heard
        lag_seconds = unix_time() - (heard_ms + age_ms) / 1000
    _lags_seconds.append(lag_seconds)


def skipped_seconds(period_seconds):
    """Return how far log time may have jumped in the period that ends now."""
    return sum(seconds for moment, seconds in _jumps if moment >= loop.now - period_seconds)


def may_have_freed_lock(ttl):
    """Whether a jump can have ended a lock before its holder counts it as lost."""
    return skipped_seconds(ttl) > _LOCK_MARGIN * ttl
