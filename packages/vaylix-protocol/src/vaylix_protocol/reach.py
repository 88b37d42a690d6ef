"""The sentence with which each restore, export and dump reports the time of its result.

The tools of the server, the shell and the console print it, so one search finds it in any log.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

__all__ = ["describe_reach"]

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
# The end of the year 9999, and of the range of `datetime`.
_LAST_MS: Final = 253_402_300_799_999


def describe_reach(time_ms: int | None) -> str:
    """Return the sentence for a result that has the writes up to a Unix time in milliseconds.

    The time has the form that `--to-time` takes. None stands for a time that is not known. A time
    after the year 9999, which only a wrong clock gives, also counts as not known.
    """
    if time_ms is None or time_ms > _LAST_MS:
        return "the result reaches up to an unknown time"
    moment = (_EPOCH + timedelta(milliseconds=time_ms)).isoformat(timespec="milliseconds")
    return f"the result reaches up to {moment.replace('+00:00', 'Z')}"
