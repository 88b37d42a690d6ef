"""Transactions that rewrite all entries: a restore, and the conversion to or from sealed values.

Each locks the writers out before it takes its snapshot, and lets the readers go on. A restore
deletes rows: after TRUNCATE, a reader with an older snapshot would find an empty table. A
conversion copies them to a new table, since the dead rows of the old one would keep clear values.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

from vaylix_postgres._commit import commit, partly_applied
from vaylix_postgres._connection import Statement, StatementError
from vaylix_postgres._dialect import number_of
from vaylix_postgres._pages import read_pages
from vaylix_postgres._postgres import revisions
from vaylix_postgres._postgres.schema import CREATE_ENTRIES
from vaylix_postgres._sealing import ADD_KEY, CLEAR_TABLE, CREATE_KEYS, KEY_ID_BYTES, SEALED_TABLE
from vaylix_server.interfaces import EngineUnavailableError, EngineView
from vaylix_storage import make_entry

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from psycopg.pq.abc import PGresult

    from vaylix_postgres._connection import Connection
    from vaylix_postgres._dialect import Dialect
    from vaylix_postgres._sealing import Conversion
    from vaylix_storage import Entry


# Not Final: a test lowers it.
LOCK_SECONDS = 10.0
# An advisory lock tells these transactions from the table locks of other programs. Its upper half
# is "vayl", and its lower half differs for each schema.
_ADVISORY_KEY: Final = b"x'7661796c00000000'::bigint | 'vaylix_care'::regclass::oid::bigint"
IS_RUNNING: Final = Statement(
    b"SELECT WHERE NOT pg_try_advisory_xact_lock_shared(%b)" % _ADVISORY_KEY
)
_NO_VIEW: Final = EngineView({}, 0)
# A ciphertext cannot be compressed.
_REQUIRE_KEY: Final = b"""
ALTER TABLE {table} ALTER value SET STORAGE EXTERNAL,
    ADD CONSTRAINT has_data_key CHECK (version = 0 OR substr(value, 1, %d) = '\\x%b')"""
# With the higher revision, a server of the other form can no longer swap the row.
_REPLACE_SHARED: Final = b"UPDATE vaylix_shared SET content = $1, revision = revision + 1"
# Removes the earlier versions of that row. Not Final: a test replaces it.
_VACUUM_SHARED = Statement(b"VACUUM (FULL, SKIP_LOCKED) vaylix_shared")
# These have samples of the values of the dropped table.
_STATISTICS: Final = b"pg_statistic, pg_statistic_ext_data"
_VACUUM_STATISTICS: Final = Statement(b"VACUUM (FULL, SKIP_LOCKED) " + _STATISTICS)
# VACUUM only warns if it skips a table, and keeps the rows that an older transaction can see. In
# both cases, `relfrozenxid` does not pass the subtransaction of the DROP, which adds the data key.
_FIND_UNERASED: Final = Statement(
    b"""
SELECT string_agg(relname, ', ' ORDER BY relname) FROM pg_class
WHERE oid = ANY('{vaylix_shared, %b}'::regclass[])
    AND age(relfrozenxid) >= (SELECT max(age(xmin)) FROM vaylix_keys)"""
    % _STATISTICS
)
_VACUUM_ATTEMPTS: Final = 4
_PAUSE_SECONDS: Final = 0.3
# Reads queue behind a request for the exclusive lock. So each attempt waits only so much longer.
_ATTEMPT_STEP_MS: Final = 150
_IN_USE: Final = "the table stays in use by a long transaction, such as a restore or a dump"


async def replace_entries(
    connection: Connection, dialect: Dialect, pages: AsyncIterator[Mapping[bytes, Entry]]
) -> None:
    """Replace all entries by the pages, with one new revision."""
    reserved, _ = await _exclude_writers(
        connection,
        dialect,
        Statement(b"SELECT nextval('vaylix_revisions')"),
        dialect.statement(b"DELETE FROM {table}"),
    )
    revision = number_of(reserved, 0, 0)
    async for page in pages:
        entries = {
            key: make_entry(each.value, each.version, each.expires_at_ms, revision, each.kind)
            for key, each in page.items()
        }
        await connection.run(*dialect.write(entries, {}, _NO_VIEW))
    await commit(connection, dialect)


async def convert(connection: Connection, source: Dialect, conversion: Conversion) -> None:
    """Move the entries to the table of the other form, and convert the shared row."""
    key = conversion.wrapped_key
    target = type(source)(CLEAR_TABLE if key is None else SEALED_TABLE)
    *_, shared = await _exclude_writers(
        connection,
        source,
        Statement(b"LOCK TABLE vaylix_shared IN EXCLUSIVE MODE"),
        source.statement(b"SELECT " + revisions.USE_SCHEMA_OF_TABLE),
        Statement(b"SELECT content FROM vaylix_shared"),
    )
    await source.require_convertible(connection)
    steps, tables = [target.statement(sql) for sql in CREATE_ENTRIES], [target.table]
    if key is not None:
        check = _REQUIRE_KEY % (KEY_ID_BYTES, key[:KEY_ID_BYTES].hex().encode())
        steps += [target.statement(check), Statement(CREATE_KEYS)]
        tables.append(b"vaylix_keys")
    if shared.ntuples:
        content = conversion.shared(shared.get_value(0, 0) or b"")
        steps.append(Statement(_REPLACE_SHARED, (content,)))
    await connection.run(*steps)
    for table in tables:
        await source.copy_access(connection, table, to_all=True)
    async with aclosing(read_pages(connection, source)) as views:
        async for view in views:
            await connection.run(*target.write(conversion.entries(view.entries), {}, _NO_VIEW))
    if key is None:
        drop = source.statement(b"DROP TABLE {table}, vaylix_keys")
        await _run_exclusively(connection, drop, target.statement(revisions.MIGRATE))
    else:
        # Sealed entries need no trigger: only servers that assign revisions can write them.
        drop = source.statement(b"DROP TABLE {table}")
        await _run_exclusively(connection, drop, Statement(ADD_KEY, (key,)))
    await commit(connection, source)


async def erase_clear_copies(connection: Connection) -> str | None:
    """Rewrite the tables whose dead rows have clear data; return a remedy for those that remain."""
    tables = b"vaylix_shared, " + _STATISTICS
    # The conversion is complete without it.
    with partly_applied("after the commit"), suppress(StatementError):
        for attempt in range(_VACUUM_ATTEMPTS):
            await asyncio.sleep(_PAUSE_SECONDS if attempt else 0)
            await connection.run(_VACUUM_SHARED)
            await connection.run(_VACUUM_STATISTICS)
            if not (tables := (await connection.run(_FIND_UNERASED))[0].get_value(0, 0) or b""):
                return None
    return (
        "clear data may remain in the database; when its older transactions have ended, run "
        f"`VACUUM FULL {tables.decode()}` as its owner"
    )


async def _exclude_writers(
    connection: Connection, dialect: Dialect, *statements: Statement
) -> list[PGresult]:
    """Begin the transaction; return the results of its first statements."""
    begin = (
        Statement(b"BEGIN ISOLATION LEVEL REPEATABLE READ"),
        *connection.lift_timeouts,
        # The locks of a server that is lost end after this time.
        Statement(b"SET LOCAL idle_in_transaction_session_timeout = '10s'"),
        Statement(b"SET LOCAL lock_timeout = %d" % (LOCK_SECONDS * 1000)),
        Statement(revisions.DISABLE_TRIGGER),
        dialect.statement(b"LOCK TABLE {table} IN EXCLUSIVE MODE"),
        Statement(b"SELECT pg_advisory_xact_lock(%b)" % _ADVISORY_KEY),
    )
    try:
        return (await connection.run(*begin, *statements))[len(begin) :]
    except StatementError as error:
        if not error.is_lock_timeout:
            raise
        raise EngineUnavailableError(_IN_USE) from error


async def _run_exclusively(connection: Connection, *statements: Statement) -> None:
    """Run statements that lock the readers out, and let these pass between the attempts."""
    deadline, start = time.monotonic() + LOCK_SECONDS, Statement(b"SAVEPOINT attempt")
    for wait_ms in itertools.count(_ATTEMPT_STEP_MS, _ATTEMPT_STEP_MS):
        limit = Statement(b"SET LOCAL lock_timeout = %d" % wait_ms)
        try:
            await connection.run(start, limit, *statements)
        except StatementError as error:
            if not (error.is_lock_timeout or error.is_conflict):
                raise
            if time.monotonic() >= deadline:
                raise EngineUnavailableError(_IN_USE) from error
        else:
            return
        start = Statement(b"ROLLBACK TO attempt")
        await asyncio.sleep(_PAUSE_SECONDS)
