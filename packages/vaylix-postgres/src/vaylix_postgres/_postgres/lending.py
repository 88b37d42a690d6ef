"""Reads the shared users on the connection of a restore, while that waits for a page.

The server checks the rights again between the pages, and the role may get no second connection.
A SELECT would show the users as of the restore's snapshot. An upsert fails if the row has changed
since, so a row that it returns is the present one. It is rolled back.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, TypeVar

import psycopg

from vaylix_postgres._connection import Statement, StatementError
from vaylix_postgres._postgres.locks import LIMITS
from vaylix_postgres._shared import SharedQuery

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator

    from psycopg.pq.abc import PGresult

    from vaylix_postgres._connection import Connection
    from vaylix_postgres._dialect import Dialect
    from vaylix_server.interfaces import SharedRow


# The size of an unused table must stay 0, since roles that cannot read the table go by it.
_READ_PRESENT: Final = b"""
INSERT INTO vaylix_shared SELECT 1, 0, '' WHERE pg_relation_size('vaylix_shared') > 0
ON CONFLICT (id) DO UPDATE SET id = 1
RETURNING revision, CASE WHEN revision <> %d THEN content END"""
_BEGIN: Final = (Statement(b"SAVEPOINT lent"), *LIMITS)
_UNDO: Final = (Statement(b"ROLLBACK TO lent"), Statement(b"RELEASE lent"))

_T = TypeVar("_T")


class LentConnection:
    """The connection of the running restore of a store. The table lock admits one at a time."""

    def __init__(self) -> None:
        self._connection: Connection | None = None
        self._in_use = asyncio.Lock()

    async def lend_between(
        self, pages: AsyncIterator[_T], connection: Connection
    ) -> AsyncGenerator[_T, None]:
        """Yield the pages, and lend the connection during the wait for each."""
        while True:
            self._connection = connection
            try:
                page = await anext(pages, None)
            finally:
                self._connection = None
                # Waits for a read that has begun.
                await self._in_use.acquire()
                self._in_use.release()
            if page is None:
                return
            yield page

    async def read_shared(self, dialect: Dialect, known_revision: int) -> SharedRow | None:
        """Return the row of shared users; None if that needs another connection."""
        if self._connection is None:
            return None
        query = SharedQuery(dialect, known_revision)
        if not query.statements:
            return query.row_of([])
        # The timeout of a reader must not end the restore.
        found = await asyncio.shield(self._read(Statement(_READ_PRESENT % known_revision)))
        return None if found is None else query.row_of([found])

    async def _read(self, query: Statement) -> PGresult | None:
        async with self._in_use:
            if (connection := self._connection) is None:
                return None
            try:
                try:
                    return (await connection.run(*_BEGIN, query, *_UNDO))[len(_BEGIN)]
                except StatementError:
                    await connection.run(*_UNDO)
            except psycopg.Error:
                # The next statement of the restore then fails.
                await connection.close(cancels=False)
            return None
