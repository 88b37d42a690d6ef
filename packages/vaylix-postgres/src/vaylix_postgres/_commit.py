"""Commits a write, and tells a certain rollback from an unknown outcome."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import psycopg

from vaylix_postgres._connection import StatementError, text_of
from vaylix_server.interfaces import OutcomeUnknownError, TrackedChange

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from psycopg.pq.abc import PGresult

    from vaylix_postgres._connection import Connection, Statement
    from vaylix_postgres._dialect import Dialect


# The SQLSTATEs and classes by which COMMIT reports a rollback: conflicts, locks, constraints, and
# the state of the transaction. After any other, such as 40003 or 08006, it may have committed.
_ROLLED_BACK: Final = ("40000", "40001", "40002", "40P01", "55P03", "23", "25")


async def commit(
    connection: Connection,
    dialect: Dialect,
    writes: Sequence[Statement] = (),
    change: TrackedChange | None = None,
) -> list[PGresult]:
    """Write and commit; an error leaves the outcome unknown unless a rollback is certain."""
    change = change or TrackedChange(lambda _: {})
    if connection.is_disconnected:
        # This raises the reason, such as the timeout of an idle transaction, and commits nothing.
        await connection.run(dialect.clock)
    change.mark_committing()
    try:
        return await connection.commit(*writes)
    except psycopg.Error as error:
        if isinstance(error, StatementError) and (
            error.position < len(writes) or (error.sqlstate or "").startswith(_ROLLED_BACK)
        ):
            change.mark_uncommitted()
            raise
        raise OutcomeUnknownError(f"during the commit: {text_of(error)}") from error


@contextmanager
def partly_applied(when: str) -> Iterator[None]:
    """Report an error as an unknown outcome, for statements that follow a committed one."""
    try:
        yield
    except psycopg.Error as error:
        raise OutcomeUnknownError(f"{when}: {text_of(error)}") from error
