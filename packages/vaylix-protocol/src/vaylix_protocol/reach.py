"""The sentence with which each restore, export and dump reports the time of its result.

The tools of the server, the shell and the console print it, so one search finds it in any log.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

__all__ = ["describe_reach"]

_EPOCH: Final = datetime.fromtimestamp(0, UTC)


def describe_reach(time_ms: int | None) -> str:
    """Return the sentence for a result that has the writes up to a Unix time in milliseconds.

    The time has the form that `--to-time` takes. None stands for a time that is not known.
    """
    if time_ms is None:
        return "the result reaches up to an unknown time"
    moment = (_EPOCH + timedelta(milliseconds=time_ms)).isoformat(timespec="milliseconds")
    return f"the result reaches up to {moment.replace('+00:00', 'Z')}"
