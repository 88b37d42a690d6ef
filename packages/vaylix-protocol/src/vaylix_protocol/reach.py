"""The sentence with which each restore, export and dump reports the time of its result.

The tools of the server, the shell and the console print it, so one search finds it in any log.
"""

from __future__ import annotations

from typing import Final

from vaylix_protocol.times import time_text

__all__ = ["describe_reach"]

# The end of the year 9999, and of the range of `datetime`.
_LAST_MS: Final = 253_402_300_799_999


def describe_reach(time_ms: int | None) -> str:
    """Return the sentence for a result that has the writes up to a Unix time in milliseconds.

    The time has the form that `--to-time` takes. None stands for a time that is not known. A time
    after the year 9999, which only a wrong clock gives, also counts as not known.
    """
    if time_ms is None or time_ms > _LAST_MS:
        return "the result reaches up to an unknown time"
    return f"the result reaches up to {time_text(time_ms)}"
