"""Runs the calls of a store on pooled connections: retries, and the kinds of errors.

CockroachDB has no timeout for idle transactions, and keeps the locks of a server that freezes while
it sends a large write. Therefore transactions have a high priority for a while after a timeout, and
abort the one that blocks them.
"""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final, TypeVar

import psycopg

from vaylix_postgres._connection import StatementError, text_of
from vaylix_server.interfaces import EngineUnavailableError, OutcomeUnknownError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from vaylix_postgres._connection import Connection, Statement
    from vaylix_postgres._dialect import Dialect
    from vaylix_postgres._pool import Pool


_PRIORITY_SECONDS: Final = 30

# A conflict shows when the winner commits, and that is the best moment to start again: a loser
# that pauses finds the winner's next transaction under way, and starves.
_IMMEDIATE_RETRIES: Final = 8
_BACKOFF_SECONDS_MAX: Final = 0.01

_T = TypeVar("_T")


class Calls:
    """Both methods raise `EngineUnavailableError` for an error of the database."""

    def __init__(self, pool: Pool) -> None:
        self.pool = pool
        self._priority_until = 0.0

    def priority(self, dialect: Dialect) -> tuple[Statement, ...]:
        """Return the statements that follow BEGIN."""
        return dialect.raise_priority if time.monotonic() < self._priority_until else ()

    async def run(self, attempt: Callable[[Connection, Dialect], Awaitable[_T]]) -> _T:
        """Run `attempt`, again after each conflict."""
        async with self.session() as (connection, dialect):
            return await retry_conflicts(attempt, connection, dialect)

    @asynccontextmanager
    async def session(self) -> AsyncIterator[tuple[Connection, Dialect]]:
        """Yield a connection for work that is not repeated. It is closed if it has failed."""
        try:
            connection = await self.pool.acquire()
            try:
                yield connection, self.pool.dialect
            except BaseException as error:
                if isinstance(error, asyncio.CancelledError):
                    self._priority_until = time.monotonic() + _PRIORITY_SECONDS
                is_fault = isinstance(error, psycopg.Error | OutcomeUnknownError)
                if is_fault or not connection.is_idle:
                    await self.pool.discard(connection)
                else:
                    self.pool.release(connection)
                raise
        except psycopg.Error as error:
            raise EngineUnavailableError(text_of(error)) from error
        self.pool.release(connection)


async def retry_conflicts(
    attempt: Callable[[Connection, Dialect], Awaitable[_T]],
    connection: Connection,
    dialect: Dialect,
) -> _T:
    """Run `attempt`, again after each conflict."""
    conflicts, began = 0, time.monotonic()
    while True:
        try:
            return await attempt(connection, dialect)
        except StatementError as error:
            if error.is_lock_timeout:
                await connection.roll_back()
                if not await dialect.may_wait_again(connection, (time.monotonic() - began) * 1000):
                    raise
            elif not error.is_conflict:
                raise
        except (psycopg.Error, OutcomeUnknownError):
            raise
        except Exception:
            # The caller has given up, as it does to halve a batch; the connection is sound.
            await connection.roll_back()
            raise
        connection.roll_back_with_next()
        conflicts += 1
        if conflicts > _IMMEDIATE_RETRIES:
            await asyncio.sleep(random.uniform(0, _BACKOFF_SECONDS_MAX))  # noqa: S311
