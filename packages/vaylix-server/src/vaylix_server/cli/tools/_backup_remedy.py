"""The command lines that `vaylix backup` prints if the backup cannot meet a request."""

from __future__ import annotations

from contextlib import contextmanager
from itertools import groupby
from typing import TYPE_CHECKING

from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.recovery.request import ALTERNATIVES_MAX, UnmetError
from vaylix_server.cli.tools._repeat import line_with

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_server.backups.continuous.recovery.request import Request


@contextmanager
def alternatives_as_lines(request: Request) -> Iterator[None]:
    """Raise the cause of an UnmetError, with a line for each alternative below its remedy."""
    try:
        yield
    except UnmetError as unmet:
        if lines := [*_lines(request, unmet.alternatives)]:
            unmet.cause.remedy = f"{unmet.cause.remedy}. This is what the backup can give:"
            for line in lines:
                unmet.cause.add_note(f"  {line}")
        raise unmet.cause from None


def _lines(asked: Request, alternatives: Iterable[Request]) -> Iterator[str]:
    for name, group in groupby(alternatives, lambda each: each.in_use):
        if name is not None:
            yield f"# if {name} is the database in use:"
        for count, other in enumerate(group, 1):
            if asked.since_ms is not None and other.since_ms is None:
                yield "# all keys of this time, since the backup lacks the removals after it:"
            if asked.time_ms is not None and (other.time_ms or 0) > asked.time_ms:
                yield "# the earliest state, which is later than the requested time:"
            if asked.is_strict and not other.is_strict:
                yield "# data that may be wrong:"
            yield _line(asked, other)
            if count == ALTERNATIVES_MAX:
                yield "# for older parts, repeat the command with a --to-time before these"


def _line(asked: Request, other: Request) -> str:
    was_newest = asked.time_ms is None and asked.since_ms is None
    # An export of the newest state has the holders of locks, unlike one of a time.
    holders = {"with_holders": True} if was_newest and other.time_ms is not None else {}
    return line_with(
        database=other.database,
        chain=other.chain,
        # A relative time would mean a later moment when the line runs.
        to_time=None if other.time_ms is None else time_text(other.time_ms),
        deleted_since=None if other.since_ms is None else time_text(other.since_ms),
        strict=None if other.is_strict else False,
        **holders,
    )
