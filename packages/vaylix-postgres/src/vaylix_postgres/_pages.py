"""Reads all live entries within one transaction, in the order of their keys."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._arrays import bigint
from vaylix_postgres._dialect import view_of
from vaylix_postgres._prefixes import in_range, rows_within

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from vaylix_postgres._connection import Connection
    from vaylix_postgres._dialect import Dialect
    from vaylix_server.interfaces import EngineView


# A page exceeds these only with a single entry.
PAGE_KEYS: Final = 1000
PAGE_BYTES: Final = 1024 * 1024


async def read_pages(connection: Connection, dialect: Dialect) -> AsyncGenerator[EngineView, None]:
    """Yield the pages. The connection may be used between two of them."""
    start, count, queries = b"", PAGE_KEYS, dialect.prefixes
    while True:
        limits = (*in_range(b"", start, count), bigint(PAGE_BYTES // count))
        *_, listing, now = await connection.run(
            *dialect.page_settings, dialect.statement(queries.listing, *limits), queries.now
        )
        rows, large = rows_within(listing, count, PAGE_BYTES)
        if not rows:
            return
        if large:
            rows |= dialect.rows_of((await connection.run(dialect.read(large)))[0])
        # Rows beyond the size of a page would be listed again for the next one.
        start, count = next(reversed(rows)) + b"\0", min(PAGE_KEYS, 2 * len(rows))
        yield view_of(rows, now, (), None)
