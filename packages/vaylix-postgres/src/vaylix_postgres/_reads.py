"""Read transactions, and when they do without predicate locks.

On PostgreSQL, the predicate locks of a read abort the late write of a server up to 0.14. They stay
as long as an older serializable write is open, so beside a restore they would fill their table.
But no row changes while a restore locks the writers out. So one predicate lock on the whole table
stands for the reads that follow it, also if the restore then fails. It does so until the sequence
of revisions moves: that shows a write or another restore in between.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from vaylix_postgres._connection import NO_PRIVILEGE, Statement, StatementError
from vaylix_postgres._dialect import COMMIT, number_of
from vaylix_postgres._postgres.bulk import IS_RUNNING
from vaylix_postgres._postgres.dialect import BEGIN_UNLOCKED_READ

if TYPE_CHECKING:
    from psycopg.pq.abc import PGresult

    from vaylix_postgres._calls import Calls
    from vaylix_postgres._connection import Connection
    from vaylix_postgres._dialect import Dialect


# The check for a restore adds a tenth to a small read. This time is too short to fill the table.
_CHECK_SECONDS: Final = 0.01
# The last result is empty if no restore runs.
_BEGIN_BESIDE_RESTORE: Final = (
    *BEGIN_UNLOCKED_READ,
    Statement(b"SET LOCAL jit = off"),
    Statement(b"SELECT last_value FROM vaylix_revisions WHERE EXISTS (%b)" % IS_RUNNING.sql),
)
# Takes the lock on the table, and reads no page.
_READ_TABLE: Final = b"SELECT FROM {table} TABLESAMPLE SYSTEM (0)"


class Reads:
    """Only a read that meets the start or the end of a restore takes further round trips."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._is_restoring = False
        # The last revision before the lock on the table was taken.
        self._locked_after = 0
        self._check_at = 0.0

    async def begin(
        self, connection: Connection, dialect: Dialect, *statements: Statement
    ) -> list[PGresult]:
        """Begin a transaction; return the results of the statements, which may end it."""
        # The first try may only take the lock.
        for _ in range(2):
            if self._is_restoring and (found := await self._try(connection, dialect, statements)):
                return found
        begin = (*dialect.begin_read, *self._calls.priority(dialect))
        if not dialect.needs_predicate_locks or time.monotonic() < self._check_at:
            return (await connection.run(*begin, *statements))[len(begin) :]
        self._check_at = time.monotonic() + _CHECK_SECONDS
        # A transaction of its own: in a stalled read, the lock of the check would delay a restore.
        check = (begin[0], IS_RUNNING, COMMIT)
        _, running, _, *results = await connection.run(*check, *begin, *statements)
        self._is_restoring = bool(running.ntuples)
        return results[len(begin) :]

    async def _try(
        self, connection: Connection, dialect: Dialect, statements: tuple[Statement, ...]
    ) -> list[PGresult] | None:
        """Read without predicate locks; None if the lock on the table does not cover that."""
        locked_after, revision = self._locked_after, None
        try:
            results = await connection.run(*_BEGIN_BESIDE_RESTORE, *statements)
        except StatementError as error:
            # A role that only reads may lack the sequence.
            if error.sqlstate != NO_PRIVILEGE:
                raise
        else:
            last = results[len(_BEGIN_BESIDE_RESTORE) - 1]
            if last.ntuples and (revision := number_of(last, 0, 0)) == locked_after:
                return results[len(_BEGIN_BESIDE_RESTORE) :]
        connection.roll_back_with_next()
        if revision is None:
            self._is_restoring = False
        else:
            await connection.run(*dialect.begin_read, dialect.statement(_READ_TABLE), COMMIT)
            self._locked_after = revision
        return None
