"""Which calls are repeated, and after which pause: exponential backoff with jitter. Pure.

`jitter` is a random number from 0 to 1. It shortens a pause by up to a half, so that clients which
failed together do not return together.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_client._call import Call
    from vaylix_client.errors import ClientError


_PAUSE_SECONDS_MIN: Final = 0.05
_PAUSE_SECONDS_MAX: Final = 1.0
# Enough to reach the longest pause. A thousand of them would not fit into a float.
_DOUBLINGS_MAX: Final = 5
# Nearly all elections end within this time.
_ELECTION_SECONDS: Final = 1.0


def is_repeated(call: Call[object], error: ClientError, attempts: int, retries_max: int) -> bool:
    """Return whether a call is repeated after `attempts` tries, of which the last gave `error`.

    Only calls that read are repeated, and only after errors that say a repetition is harmless and
    may help.
    """
    return call.reads_only and error.retryable and attempts <= retries_max


def backoff_seconds(attempts: int, jitter: float) -> float:
    """Return the pause after that many failed attempts. It doubles from 50 ms to 1 s."""
    return _pause(_PAUSE_SECONDS_MIN * 2.0 ** min(attempts - 1, _DOUBLINGS_MAX), jitter)


def election_pause_seconds(waited_seconds: float, jitter: float) -> float:
    """Return the pause in the search for a leader that has been missing for that long.

    It stays at 50 ms for the time of an election, and then grows by a half with each attempt.
    """
    return _pause((waited_seconds - _ELECTION_SECONDS) / 2, jitter)


def _pause(seconds: float, jitter: float) -> float:
    return min(max(seconds, _PAUSE_SECONDS_MIN), _PAUSE_SECONDS_MAX) * (1 - jitter / 2)
