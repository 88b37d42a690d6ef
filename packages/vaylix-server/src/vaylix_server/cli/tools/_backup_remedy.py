"""The command lines that `vaylix backup` prints if the backup cannot meet a request."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.recovery.request import UnmetError
from vaylix_server.cli.tools._repeat import line_with

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_server.backups.continuous.recovery.request import Request


@contextmanager
def alternatives_as_lines(request: Request) -> Iterator[None]:
    """Raise the cause of an UnmetError, with a line for each alternative in its remedy."""
    try:
        yield
    except UnmetError as unmet:
        if lines := [line for other in unmet.alternatives for line in _lines(request, other)]:
            heading = f"{unmet.cause.remedy}. This is what the backup can give:"
            unmet.cause.remedy = "\n  ".join((heading, *lines))
        raise unmet.cause from None


def _lines(asked: Request, other: Request) -> Iterator[str]:
    if asked.since_ms is not None and other.since_ms is None:
        yield "# all keys of this time, since the backup lacks the removals after it:"
    if asked.is_strict and not other.is_strict:
        yield "# data that may be wrong:"
    before, after = _options(asked), _options(other)
    changes = {name: value for name, value in after.items() if value != before[name]}
    if asked.time_ms is None and asked.since_ms is None and other.time_ms is not None:
        # An export of the newest state has them, unlike one of a time.
        changes["with_holders"] = True
    yield line_with(**changes)


def _options(request: Request) -> dict[str, str | bool | None]:
    return {
        "database": request.database,
        "chain": request.chain,
        "to_time": None if request.time_ms is None else time_text(request.time_ms),
        "deleted_since": None if request.since_ms is None else time_text(request.since_ms),
        "strict": request.is_strict,
    }
