"""The transactions of the engine.

All are serializable, so the database detects every conflict, even on keys that do not exist. It
then aborts one of the two, which is retried.

Each transaction states its isolation level and settings itself, and leaves nothing in the session:
behind a connection pooler the next one runs in another session.

A read takes one round trip, and a write three: read, write, commit. COMMIT is sent on its own, so
that a write that times out while it waits for a lock is known to have changed nothing.
"""

from __future__ import annotations

import asyncio
import random
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import psycopg

from vaylix_postgres import _entries, _revisions
from vaylix_postgres._connection import Connection, Statement, StatementError, text_of
from vaylix_postgres._pool import Pool
from vaylix_postgres._sweep import SWEEP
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

__all__ = ["PostgresStore"]

# The planner would read all of a small or new table, which is a conflict with every write.
_USE_INDEXES: Final = Statement(b"SET LOCAL enable_seqscan = off")
_BEGIN_READ: Final = (Statement(b"BEGIN ISOLATION LEVEL SERIALIZABLE READ ONLY"), _USE_INDEXES)
_BEGIN_WRITE: Final = (
    Statement(b"BEGIN ISOLATION LEVEL SERIALIZABLE"),
    _USE_INDEXES,
    # A server that vanishes in a transaction would keep its locks until TCP times out.
    Statement(b"SET LOCAL idle_in_transaction_session_timeout = '5s'"),
)
_COMMIT: Final = Statement(b"COMMIT")
_COMPLETION_UNKNOWN: Final = "40003"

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

    async def read(self, keys: Sequence[bytes]) -> EngineView:
        """Return the entries that exist under `keys`, from one snapshot."""
        with_revisions = isinstance(keys, EngineKeys) and keys.with_revisions
        return await self._run(partial(_query, _entries.read(keys), with_revisions=with_revisions))

    async def transact(self, keys: Sequence[bytes], change: Change) -> None:
        """Read, change, write and commit; retry on a conflict."""
        tracked = change if isinstance(change, TrackedChange) else TrackedChange(change)
        read, then, with_revisions = _entries.read(keys), _entries.CLOCK, False
        if isinstance(keys, EngineKeys) and keys.with_revisions:
            then, with_revisions = _revisions.reserve(keys.revision_count), True

        async def attempt(connection: Connection) -> None:
            *_, rows, clock = await connection.run(*_BEGIN_WRITE, read, then)
            changes = tracked(_entries.view_of(rows, clock, with_revisions=with_revisions))
            tracked.mark_uncommitted()
            if changes:
                await connection.run(*_entries.write(changes))
            await _commit(connection, tracked)

        await self._run(attempt)

    async def scan(self, position: int, count: int) -> EngineView:
        """Return the next entries from a position on, without their values."""
        query = _entries.scan(position, count)
        return await self._run(partial(_query, query, with_revisions=False))

    async def tend(self) -> int:
        """Run maintenance: record the time of this sweep, and remove some expired entries.

        If several servers do so concurrently, one proceeds and the others retry later.
        """
        return await self._run(_sweep)

    async def close(self) -> None:
        """Close all connections."""
        await self._pool.close()

    async def _run(self, attempt: Callable[[Connection], Awaitable[_T]]) -> _T:
        """Run `attempt` on a pooled connection, which is closed if it has failed."""
        try:
            connection = await self._pool.acquire()
            try:
                result = await _retry_conflicts(attempt, connection)
            except BaseException as error:
                is_fault = isinstance(error, psycopg.Error | OutcomeUnknownError)
                if is_fault or not connection.is_idle:
                    await self._pool.discard(connection, error)
                else:
                    self._pool.release(connection)
                raise
        except psycopg.Error as error:
            raise EngineUnavailableError(text_of(error)) from error
        self._pool.release(connection)
        return result


async def _retry_conflicts(
    attempt: Callable[[Connection], Awaitable[_T]], connection: Connection
) -> _T:
    conflicts = 0
    while True:
        try:
            return await attempt(connection)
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


async def _query(query: Statement, connection: Connection, *, with_revisions: bool) -> EngineView:
    *_, rows, clock, _ = await connection.run(*_BEGIN_READ, query, _entries.CLOCK, _COMMIT)
    return _entries.view_of(rows, clock, with_revisions=with_revisions)


async def _sweep(connection: Connection) -> int:
    try:
        *_, removed, _ = await connection.run(*_BEGIN_WRITE, *SWEEP, _COMMIT)
    except StatementError as error:
        if not error.is_conflict:
            raise
        await connection.roll_back()
        return 0
    return removed.command_tuples or 0


async def _commit(connection: Connection, change: TrackedChange) -> None:
    """Commit; an error leaves the outcome unknown unless the database has rolled back."""
    if connection.is_disconnected:
        # This raises the reason, such as the timeout of an idle transaction, and commits nothing.
        await connection.run(_entries.CLOCK)
    change.mark_committing()
    try:
        await connection.run(_COMMIT)
    except psycopg.Error as error:
        is_decided = isinstance(error, StatementError) and connection.is_idle
        if is_decided and error.sqlstate != _COMPLETION_UNKNOWN:
            change.mark_uncommitted()
            raise
        raise OutcomeUnknownError(f"during the commit: {text_of(error)}") from error
