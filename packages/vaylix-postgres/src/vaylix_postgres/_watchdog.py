"""Ends a restore or a conversion whose database has gone silent.

One statement may take minutes, and the timeouts of TCP end at a proxy. So another connection asks
whether the transaction still has its lock. After a failover, it has none.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from vaylix_postgres._hosts import refuses_login
from vaylix_postgres._postgres.bulk import IS_RUNNING
from vaylix_server.interfaces import EngineUnavailableError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from vaylix_postgres._calls import Calls
    from vaylix_postgres._connection import Connection
    from vaylix_postgres._dialect import Dialect


# Beyond the timeout of a call, and above the wait for the lock. Not Final: tests lower it.
SILENCE_SECONDS = 15.0


@asynccontextmanager
async def watched_session(calls: Calls) -> AsyncIterator[tuple[Connection, Dialect]]:
    """Like `Calls.session`. A statement fails after a time without any sign of life."""
    seconds = calls.pool.timeout_seconds + SILENCE_SECONDS
    setup = asyncio.timeout(seconds)
    try:
        async with setup, calls.session() as (connection, dialect):
            setup.reschedule(None)
            # CockroachDB has no such lock.
            connection.silence_seconds_max = seconds if dialect.can_replace_all else None
            watcher = asyncio.create_task(_watch(calls, connection))
            try:
                yield connection, dialect
            finally:
                connection.silence_seconds_max = None
                watcher.cancel()
                await asyncio.wait([watcher])
    except TimeoutError:
        if not setup.expired():
            raise
        raise EngineUnavailableError(f"no answer in {seconds:g} seconds") from None


async def _watch(calls: Calls, watched: Connection) -> None:
    conninfo = watched.conninfo
    while seconds := watched.silence_seconds_max:
        await asyncio.sleep(seconds / 8)
        try:
            async with asyncio.timeout(seconds / 2), calls.session() as (other, dialect):
                # If the role cannot see the lock, any answer counts.
                if await dialect.is_being_replaced(other) or IS_RUNNING.sql in other.substitutes:
                    watched.alive_at = time.monotonic()
        except (EngineUnavailableError, TimeoutError):
            # So does a refusal: the role may be limited to the watched connection.
            # A pooler at its limit does not answer, so there only a missing lock counts.
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds / 4):
                    if watched.is_pooled or await refuses_login(conninfo):
                        watched.alive_at = time.monotonic()
