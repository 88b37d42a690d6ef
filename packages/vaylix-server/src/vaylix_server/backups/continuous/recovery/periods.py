"""The periods for which a backup has every change, as `--deleted-since` needs. Reads no file."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

from vaylix_server.backups.continuous.catalog import Span, time_text
from vaylix_storage.errors import RestorePointError

if TYPE_CHECKING:
    from collections.abc import Container

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.names import FileName


class MissingChangesError(RestorePointError):
    """A database lacks a part of the changes that an export has asked for."""


class LateBeginningError(MissingChangesError):
    """The backup has no change before `first_ms`, and all from then on."""

    def __init__(self, reason: str, first_ms: int) -> None:
        super().__init__(reason, remedy=f"use --deleted-since {time_text(first_ms)} or later")
        self.first_ms = first_ms


def missing_changes(
    database: Database, since_ms: int, first_ms: int, suspects: Container[FileName]
) -> MissingChangesError:
    """Return the error for an export since `since_ms`, whose last period begins at `first_ms`."""
    reason = f"the backup lacks a part of the changes since {time_text(since_ms)}"
    earlier = _periods_before(database, since_ms, first_ms, suspects)
    ends = [span.last_ms for span in database.spans() if span.last_ms < since_ms]
    if not earlier and not ends:
        return LateBeginningError(f"{reason}: it begins at {time_text(first_ms)}", first_ms)
    lines = ["repeat the export for each of these parts, and import the later ones first:"]
    if ends and (not earlier or earlier[0].first_ms > since_ms):
        lines.append(_gap_line(ends[-1], earlier[0].first_ms if earlier else first_ms))
    for period, following in pairwise([*earlier, Span(first_ms, first_ms)]):
        first, last = map(time_text, period)
        start = "add" if period.first_ms == since_ms else f"use --deleted-since {first}"
        lines.append(f"removed until {last}: {start} --to-time {last}")
        lines.append(_gap_line(period.last_ms, following.first_ms))
    lines.append(f"removed later: use --deleted-since {time_text(first_ms)}")
    return MissingChangesError(reason, remedy="\n  ".join(lines))


def periods_between(
    database: Database, since_ms: int, until_ms: int, suspects: Container[FileName]
) -> list[Span]:
    """Return the periods without a gap between two times, both included, in order."""
    return _periods_before(database, since_ms, until_ms + 2, suspects)


def _gap_line(last_ms: int, next_ms: int) -> str:
    return (
        f"removed in the gap until {time_text(next_ms)}: use --to-time {time_text(last_ms)} "
        "instead of --deleted-since, which prints all keys of that time"
    )


def _periods_before(
    database: Database, since_ms: int, first_ms: int, suspects: Container[FileName]
) -> list[Span]:
    """Return the periods without a gap from `since_ms` to before `first_ms`, in order."""
    periods: list[Span] = []
    for span in reversed(database.spans()):
        # A period begins just after its base. One span has several if a server has gone back.
        while (last_ms := min(span.last_ms, first_ms - 2)) >= max(span.first_ms, since_ms):
            route = database.serving(last_ms).route_to(last_ms, 0)
            assert route is not None, "each time of a span has a route"
            base = database.routes_since(since_ms, [route], suspects)[0].base
            first_ms = max(since_ms, min(base.time_ms, last_ms) + 1)
            if first_ms <= last_ms and base not in suspects:
                periods.append(Span(first_ms, last_ms))
    return periods[::-1]
