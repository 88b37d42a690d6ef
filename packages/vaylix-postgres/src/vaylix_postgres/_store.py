"""The transactions of the engine.

All are serializable, so the database detects every conflict, even on keys that do not exist. It
then aborts one of the two, which is retried.

Each transaction states its isolation level and settings itself, and leaves nothing in the session:
behind a connection pooler the next one runs in another session.

A read takes one round trip, and a write three: read, write, commit. COMMIT is sent on its own, so
that a write that times out while it waits for a lock is known to have changed nothing.

A database without a timeout for idle transactions would keep the locks of a frozen server, so it
gets write and COMMIT together. A server can still freeze while it sends a large write. Therefore
transactions have a high priority for a while after a timeout, and abort the one that blocks them.
"""

from __future__ import annotations

import asyncio
import random
import time
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import psycopg

from vaylix_postgres._connection import Connection, Statement, StatementError, text_of
from vaylix_postgres._dialect import COMMIT, Dialect, view_of
from vaylix_postgres._pool import Pool
from vaylix_postgres._url import conninfo_of
from vaylix_server.interfaces import (
    EngineKeys,
    EngineUnavailableError,
    OutcomeUnknownError,
    TrackedChange,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from vaylix_server.interfaces import Change, EngineView


# The SQLSTATEs and classes by which COMMIT reports a rollback: conflicts, constraints, and the
# state of the transaction. After any other, such as 40003 or 08006, it may have committed.
_ROLLED_BACK: Final = ("40000", "40001", "40002", "40P01", "23", "25")
_PRIORITY_SECONDS: Final = 30

# A conflict shows when the winner commits, and that is the best moment to start again: a loser
# that pauses finds the winner's next transaction under way, and starves.
_IMMEDIATE_RETRIES: Final = 8
_BACKOFF_SECONDS_MAX: Final = 0.01

_T = TypeVar("_T")


class PostgresStore:
    """An `EngineStore`. Its connection pool grows to the number of concurrent calls."""

    accepts_engine_keys = True
    stores_revisions = True

    def __init__(self, url: str) -> None:
        """Accept a URL or a libpq keyword string; ValueError for anything else."""
        self._pool = Pool(conninfo_of(url))
        self._priority_until = 0.0

    async def read(self, keys: Sequence[bytes]) -> EngineView:
        """Return the entries that exist under `keys`, from one snapshot."""
        revisions = () if isinstance(keys, EngineKeys) and keys.with_revisions else None
        return await self._run(partial(self._query, lambda dialect: dialect.read(keys), revisions))

    async def transact(self, keys: Sequence[bytes], change: Change) -> None:
        """Read, change, write and commit; retry on a conflict."""
        tracked = change if isinstance(change, TrackedChange) else TrackedChange(change)
        count = (
            keys.revision_count if isinstance(keys, EngineKeys) and keys.with_revisions else None
        )

        async def attempt(connection: Connection, dialect: Dialect) -> None:
            then = dialect.clock if count is None else dialect.reserve(count)
            begin = (*dialect.begin_write, *self._priority(dialect))
            *_, found, clock = await connection.run(*begin, dialect.read(keys), then)
            rows = dialect.rows_of(found)
            revisions = None if count is None else dialect.revisions_of(clock, rows, count)
            view = view_of(rows, clock, revisions)
            changes = tracked(view)
            tracked.mark_uncommitted()
            writes = dialect.write(changes, rows, view) if changes else []
            if writes and dialect.has_idle_timeout:
                await connection.run(*writes)
                writes = []
            await _commit(connection, dialect, tracked, writes)

        await self._run(attempt)

    async def scan(self, position: int, count: int) -> EngineView:
        """Return the next entries from a position on, without their values."""
        return await self._run(
            partial(self._query, lambda dialect: dialect.scan(position, count), None)
        )

    async def tend(self) -> int:
        """Run maintenance: probe that writes work, and remove some expired entries.

        If several servers do so concurrently, one proceeds and the others retry later.
        """
        return await self._run(_sweep)

    async def close(self) -> None:
        """Close all connections."""
        await self._pool.close()

    def _priority(self, dialect: Dialect) -> tuple[Statement, ...]:
        return dialect.raise_priority if time.monotonic() < self._priority_until else ()

    async def _query(
        self,
        query: Callable[[Dialect], Statement],
        revisions: Sequence[int] | None,
        connection: Connection,
        dialect: Dialect,
    ) -> EngineView:
        *_, found, clock, _ = await connection.run(
            *dialect.begin_read, *self._priority(dialect), query(dialect), dialect.clock, COMMIT
        )
        return view_of(dialect.rows_of(found), clock, revisions)

    async def _run(self, attempt: Callable[[Connection, Dialect], Awaitable[_T]]) -> _T:
        """Run `attempt` on a pooled connection, which is closed if it has failed."""
        try:
            connection, dialect = await self._pool.acquire()
            try:
                result = await _retry_conflicts(partial(attempt, connection, dialect), connection)
            except BaseException as error:
                if isinstance(error, asyncio.CancelledError):
                    self._priority_until = time.monotonic() + _PRIORITY_SECONDS
                is_fault = isinstance(error, psycopg.Error | OutcomeUnknownError)
                if is_fault or not connection.is_idle:
                    await self._pool.discard(connection)
                else:
                    self._pool.release(connection, dialect)
                raise
        except psycopg.Error as error:
            raise EngineUnavailableError(text_of(error)) from error
        self._pool.release(connection, dialect)
        return result


async def _retry_conflicts(attempt: Callable[[], Awaitable[_T]], connection: Connection) -> _T:
    conflicts = 0
    while True:
        try:
            return await attempt()
        except StatementError as error:
            if not error.is_conflict:
                raise
        except (psycopg.Error, OutcomeUnknownError):
            raise
        except Exception:
            # The caller has given up, as it does to halve a batch; the connection is sound.
            await connection.roll_back()
            raise
        await connection.roll_back()
        conflicts += 1
        if conflicts > _IMMEDIATE_RETRIES:
            await asyncio.sleep(random.uniform(0, _BACKOFF_SECONDS_MAX))  # noqa: S311


async def _sweep(connection: Connection, dialect: Dialect) -> int:
    try:
        return await dialect.sweep(connection)
    except StatementError as error:
        if not error.is_conflict:
            raise
        await connection.roll_back()
        return 0


async def _commit(
    connection: Connection, dialect: Dialect, change: TrackedChange, writes: Sequence[Statement]
) -> None:
    """Write and commit; an error leaves the outcome unknown unless a rollback is certain."""
    if connection.is_disconnected:
        # This raises the reason, such as the timeout of an idle transaction, and commits nothing.
        await connection.run(dialect.clock)
    change.mark_committing()
    try:
        await connection.run(*writes, COMMIT)
    except psycopg.Error as error:
        if isinstance(error, StatementError) and (
            error.position < len(writes) or (error.sqlstate or "").startswith(_ROLLED_BACK)
        ):
            change.mark_uncommitted()
            raise
        raise OutcomeUnknownError(f"during the commit: {text_of(error)}") from error
