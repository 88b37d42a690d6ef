"""Entries in a table, and transactions on them.

All transactions are serializable, so the database detects every conflict, even on keys that do
not exist. It then aborts one of the two, which is retried after a short random backoff.

The table is sorted by the position of a key in a SCAN, which is a hash. So neighbours in the table
have nothing in common, and a database that shards the table by range spreads the load.
"""

from __future__ import annotations

import asyncio
import random
import re
import select
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final, TypeVar

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import TransactionStatus

from vaylix_postgres._arrays import Numbers, Texts, register
from vaylix_server.interfaces import EngineUnavailableError, EngineView, OutcomeUnknownError
from vaylix_storage import Entry, position_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

    from psycopg.rows import TupleRow

    from vaylix_server.interfaces import Change

    _Connection = psycopg.AsyncConnection[TupleRow]

__all__ = ["PostgresStore"]

_U64_MAX: Final = 2**64 - 1
# Serialization failure and deadlock.
_CONFLICTS: Final = ("40001", "40P01")
# Another server creates the same table at this moment.
_ALREADY_EXISTS: Final = ("23505", "42P07")
_BACKOFF_SECONDS: Final = 0.002
_BACKOFF_SECONDS_MAX: Final = 0.1

# The planner knows nothing about a new table and would read all of it, which is a conflict with
# every write. YugabyteDB shards tables by hash by default. A server that
# vanishes in a transaction would keep its locks until TCP times out.
_SESSION: Final = """
SET default_transaction_isolation = 'serializable';
SET enable_seqscan = off;
SET enable_hashjoin = off;
SET enable_mergejoin = off;
SET jit = off;
SET idle_in_transaction_session_timeout = '5s';
SELECT set_config(name, 'off', false) FROM pg_settings
    WHERE name = 'yb_use_hash_splitting_by_default'
"""
# `vaylix_care` is created last, so its existence means that the schema is complete. Unsigned
# numbers are stored bit for bit, so one of 2**63 or more is negative.
_TABLES: Final = (
    """
CREATE TABLE IF NOT EXISTS vaylix_entries (
    position bigint NOT NULL,
    key bytea NOT NULL,
    value bytea NOT NULL,
    version bigint NOT NULL,
    expires_at_ms bigint NOT NULL,
    PRIMARY KEY (position, key)
)""",
    """
CREATE INDEX IF NOT EXISTS vaylix_entries_expiry ON vaylix_entries (expires_at_ms)
    WHERE expires_at_ms > 0""",
    "CREATE TABLE IF NOT EXISTS vaylix_care (id int PRIMARY KEY, tended_at_ms bigint NOT NULL)",
)
_NOW: Final = "(extract(epoch FROM clock_timestamp()) * 1000)::bigint"
# A row for each key, since the time is needed even if no key exists.
_READ: Final = f"""
SELECT {_NOW}, wanted.key, value, version, expires_at_ms
FROM unnest(%s::bigint[], %s::bytea[]) AS wanted (position, key)
LEFT JOIN vaylix_entries USING (position, key)"""  # noqa: S608
_WRITE: Final = """
INSERT INTO vaylix_entries
SELECT * FROM unnest(%s::bigint[], %s::bytea[], %s::bytea[], %s::bigint[], %s::bigint[])
ON CONFLICT (position, key) DO UPDATE SET
    value = excluded.value, version = excluded.version, expires_at_ms = excluded.expires_at_ms"""
_REMOVE: Final = """
DELETE FROM vaylix_entries WHERE (position, key) IN
    (SELECT * FROM unnest(%s::bigint[], %s::bytea[]))"""
_SCAN: Final = f"""
SELECT {_NOW}, key, ''::bytea, version, expires_at_ms FROM vaylix_entries
WHERE position >= %s ORDER BY position, key LIMIT %s"""  # noqa: S608
_RECORD_SWEEP: Final = f"""
INSERT INTO vaylix_care VALUES (1, {_NOW})
ON CONFLICT (id) DO UPDATE SET tended_at_ms = excluded.tended_at_ms"""  # noqa: S608
# The subquery reads the clock once; a time that changes with each row cannot bound an index scan.
_SWEEP: Final = f"""
DELETE FROM vaylix_entries WHERE (position, key) IN
    (SELECT position, key FROM vaylix_entries
     WHERE expires_at_ms > 0 AND expires_at_ms <= (SELECT {_NOW}) LIMIT 1000)"""  # noqa: S608

_T = TypeVar("_T")


class PostgresStore:
    """An `EngineStore`. Its connection pool grows to the number of concurrent calls."""

    def __init__(self, url: str) -> None:
        """Accept a URL or a libpq keyword string; ValueError for anything else."""
        try:
            given = conninfo_to_dict(url)
        except psycopg.Error:
            # Its message repeats parts of the text, which can be the password.
            raise ValueError("expected postgresql://USER:PASSWORD@HOST:PORT/DATABASE") from None
        # Errors name host and port, and libpq parses part of an unescaped password as those.
        host, port = str(given.get("host", "")), str(given.get("port", ""))
        if re.match("[^/]*[^/,]@", host) or re.search("[^0-9, ]", port):
            raise ValueError("no valid host and port; in a password write @ as %40 and / as %2F")
        # An unresponsive host must leave time for the next one. libpq's minimum is two seconds.
        self._url = make_conninfo(url, connect_timeout=given.get("connect_timeout", 2))
        self._idle: list[_Connection] = []

    async def read(self, keys: Sequence[bytes]) -> EngineView:
        """Return the entries that exist under `keys`, from one snapshot."""
        return await self._run(lambda connection: _read(connection, keys))

    async def transact(self, keys: Sequence[bytes], change: Change) -> None:
        """Read, change, write and commit; retry on a conflict."""

        async def attempt(connection: _Connection) -> None:
            await connection.execute("BEGIN")
            changes = change(await _read(connection, keys))
            written = [(key, entry) for key, entry in changes.items() if entry is not None]
            removed = [key for key, entry in changes.items() if entry is None]
            if written:
                await connection.execute(
                    _WRITE,
                    (
                        Numbers(position_of(key) for key, _ in written),
                        Texts(key for key, _ in written),
                        Texts(entry.value for _, entry in written),
                        Numbers(entry.version for _, entry in written),
                        Numbers(entry.expires_at_ms for _, entry in written),
                    ),
                    prepare=True,
                )
            if removed:
                await connection.execute(_REMOVE, _primary_keys(removed), prepare=True)
            await _commit(connection)

        await self._run(attempt)

    async def scan(self, position: int, count: int) -> EngineView:
        """Return the next entries from a position on, without their values."""

        async def attempt(connection: _Connection) -> EngineView:
            return await _view(connection, _SCAN, (position, count))

        return await self._run(attempt)

    async def tend(self) -> int:
        """Run maintenance: record the time of this sweep, and remove some expired entries.

        If several servers do so concurrently, one proceeds and the others retry later.
        """

        async def attempt(connection: _Connection) -> int:
            try:
                await connection.execute("BEGIN")
                await connection.execute(_RECORD_SWEEP)
                swept = await connection.execute(_SWEEP)
                await connection.execute("COMMIT")
            except psycopg.Error as error:
                if error.sqlstate not in _CONFLICTS:
                    raise
                await connection.execute("ROLLBACK")
                return 0
            return swept.rowcount

        return await self._run(attempt)

    async def close(self) -> None:
        """Close all connections."""
        while self._idle:
            await self._idle.pop().close()

    async def _run(self, attempt: Callable[[_Connection], Awaitable[_T]]) -> _T:
        """Run `attempt` on a pooled connection, and retry it after each conflict."""
        backoff_seconds = _BACKOFF_SECONDS
        async with self._acquire() as connection:
            while True:
                try:
                    return await attempt(connection)
                except psycopg.Error as error:
                    if error.sqlstate not in _CONFLICTS:
                        raise
                await connection.execute("ROLLBACK")
                await asyncio.sleep(random.uniform(0, backoff_seconds))  # noqa: S311
                backoff_seconds = min(2 * backoff_seconds, _BACKOFF_SECONDS_MAX)

    @asynccontextmanager
    async def _acquire(self) -> AsyncIterator[_Connection]:
        """Yield a pooled connection, which is closed on any error."""
        connection: _Connection | None = None
        try:
            while self._idle and connection is None:
                connection = self._idle.pop()
                if _is_disconnected(connection):
                    await connection.close()
                    connection = None
            if connection is None:
                connection = await psycopg.AsyncConnection.connect(self._url, autocommit=True)
                await _prepare(connection)
            yield connection
        except BaseException as error:
            if connection is not None:
                await connection.close()
            if isinstance(error, psycopg.Error):
                raise EngineUnavailableError(_text_of(error)) from error
            raise
        self._idle.append(connection)


async def _prepare(connection: _Connection) -> None:
    """Set up a new connection, and the tables in a new database."""
    register(connection)
    await connection.execute(_SESSION)
    found = await connection.execute("SELECT to_regclass('vaylix_care') IS NULL")
    while (await found.fetchone()) == (True,):
        try:
            for statement in _TABLES:
                await connection.execute(statement)
        except psycopg.Error as error:
            if error.sqlstate not in (*_ALREADY_EXISTS, *_CONFLICTS):
                raise
        found = await connection.execute("SELECT to_regclass('vaylix_care') IS NULL")


async def _read(connection: _Connection, keys: Sequence[bytes]) -> EngineView:
    return await _view(connection, _READ, _primary_keys(keys))


async def _view(connection: _Connection, query: str, values: Sequence[object]) -> EngineView:
    async with connection.cursor(binary=True) as cursor:
        await cursor.execute(query, values, prepare=True)
        rows = await cursor.fetchall()
    entries = {
        key: Entry(value, version & _U64_MAX, expires_at_ms & _U64_MAX)
        for _, key, value, version, expires_at_ms in rows
        if value is not None
    }
    return EngineView(entries, rows[0][0] if rows else 0)


async def _commit(connection: _Connection) -> None:
    """Commit; an error leaves the outcome unknown unless the database has rolled back."""
    try:
        await connection.execute("COMMIT")
    except psycopg.Error as error:
        is_decided = (
            error.sqlstate is not None
            and error.sqlstate != "40003"
            and connection.info.transaction_status == TransactionStatus.IDLE
        )
        if is_decided:
            raise
        raise OutcomeUnknownError(f"during the commit: {_text_of(error)}") from error


def _primary_keys(keys: Sequence[bytes]) -> tuple[Numbers, Texts]:
    return Numbers(map(position_of, keys)), Texts(keys)


def _is_disconnected(connection: _Connection) -> bool:
    """Return whether the peer has closed an idle connection; nothing else makes it readable."""
    if connection.closed:
        return True
    poll = select.poll()
    poll.register(connection.fileno(), select.POLLIN)
    return bool(poll.poll(0))


def _text_of(error: psycopg.Error) -> str:
    """Return the message of an error as one line."""
    return " ".join((error.diag.message_primary or str(error)).split())
