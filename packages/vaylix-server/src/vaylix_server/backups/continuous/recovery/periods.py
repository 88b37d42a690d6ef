"""The periods for which a backup has every change, as `--deleted-since` needs. Reads no file."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from vaylix_server.backups.continuous.catalog import Span
from vaylix_server.backups.continuous.recovery.predecessors import predecessors

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator, Mapping

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.backups.continuous.recovery.request import Request


def parts_before(
    request: Request, database: Database, first_ms: int, suspects: Container[FileName]
) -> Iterator[Request]:
    """Yield the parts of a period before a gap that ends at `first_ms`, the latest first."""
    since_ms = request.since_ms
    assert since_ms is not None
    for period in _periods_before(database, since_ms, first_ms, suspects):
        first_ms = period.first_ms
        yield from replace(request, since_ms=first_ms).ending_at(period.last_ms)
    ends = [span.last_ms for span in database.spans() if span.last_ms < since_ms]
    if ends and first_ms > since_ms:
        yield replace(request, since_ms=None, time_ms=ends[-1])


def parts_of_predecessors(
    request: Request,
    databases: Mapping[str, Database],
    name: str,
    suspects_of: Callable[[Database], Container[FileName]],
) -> Iterator[Request]:
    """Yield the parts of a period in the databases that another one's data come from."""
    since_ms = request.since_ms
    assert since_ms is not None
    for database, until_ms in predecessors(databases, name, since_ms):
        end_ms = database.end_ms
        last_ms = min(until_ms or end_ms, request.time_ms or end_ms)
        for period in _periods_before(database, since_ms, last_ms + 2, suspects_of(database)):
            # The last entries of a database can be a millisecond after its end.
            time_ms = period.last_ms + (until_ms is None and period.last_ms == end_ms)
            yield replace(
                request,
                database=database.name,
                chain=None,
                since_ms=period.first_ms,
                time_ms=time_ms,
            )


def _periods_before(
    database: Database, since_ms: int, first_ms: int, suspects: Container[FileName]
) -> Iterator[Span]:
    """Yield the periods without a gap from `since_ms` to before `first_ms`, the latest first."""
    for span in reversed(database.spans()):
        # A period begins just after its base. One span has several if a server has gone back.
        while (last_ms := min(span.last_ms, first_ms - 2)) >= max(span.first_ms, since_ms):
            route = database.serving(last_ms).route_to(last_ms, database.last_index)
            assert route is not None, "each time of a span has a route"
            base = database.routes_since(since_ms, [route], suspects)[0].base
            first_ms = max(since_ms, min(base.time_ms, last_ms) + 1)
            if first_ms <= last_ms and base not in suspects:
                yield Span(first_ms, last_ms)
