"""Read transactions, and when they do without predicate locks.

On PostgreSQL, the predicate locks of a read abort the late write of a server up to 0.14. They stay
as long as an older serializable write is open, so beside a restore they would fill their table.
But no row changes while a restore locks the writers out. So one predicate lock on the whole table
stands for all reads of that time, also if the restore then fails.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from vaylix_postgres._dialect import COMMIT
from vaylix_postgres._postgres.bulk import IS_RUNNING
from vaylix_postgres._postgres.dialect import BEGIN_UNLOCKED_READ

if TYPE_CHECKING:
    from psycopg.pq.abc import PGresult

    from vaylix_postgres._calls import Calls
    from vaylix_postgres._connection import Connection, Statement
    from vaylix_postgres._dialect import Dialect


# Takes that lock, and reads no page.
_READ_TABLE: Final = b"SELECT FROM {table} TABLESAMPLE SYSTEM (0)"
# The check for a restore adds a tenth to a small read. This time is too short to fill the table.
_CHECK_SECONDS: Final = 0.01


class Reads:
    """Only the read that notices the start or the end of a restore takes a further round trip."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._has_table_lock = False
        self._check_at = 0.0

    async def begin(
        self, connection: Connection, dialect: Dialect, *statements: Statement
    ) -> list[PGresult]:
        """Like `proceed`, in a new transaction."""
        if self._has_table_lock:
            results = await connection.run(*BEGIN_UNLOCKED_READ, IS_RUNNING, *statements)
            if results[-len(statements) - 1].ntuples:
                return results[-len(statements) :]
            self._has_table_lock = False
            await connection.roll_back()
        begin = (*dialect.begin_read, *self._calls.priority(dialect))
        return (await self.proceed(connection, dialect, *begin, *statements))[len(begin) :]

    async def proceed(
        self, connection: Connection, dialect: Dialect, *statements: Statement
    ) -> list[PGresult]:
        """Return the results of the statements, of which the last may be `COMMIT`."""
        now = time.monotonic()
        if now < self._check_at or statements[-1] != COMMIT or not dialect.needs_predicate_locks:
            return await connection.run(*statements)
        self._check_at = now + _CHECK_SECONDS
        # After the COMMIT: within a stalled read, the lock of this check would delay a restore.
        *results, running = await connection.run(*statements, IS_RUNNING)
        await self.observe(connection, dialect, is_being_replaced=bool(running.ntuples))
        return results

    async def observe(
        self, connection: Connection, dialect: Dialect, *, is_being_replaced: bool
    ) -> None:
        """Note whether the writers are locked out. Not within a transaction."""
        is_wanted = is_being_replaced and dialect.needs_predicate_locks
        if is_wanted and not self._has_table_lock:
            await connection.run(*dialect.begin_read, dialect.statement(_READ_TABLE), COMMIT)
        self._has_table_lock = is_wanted
