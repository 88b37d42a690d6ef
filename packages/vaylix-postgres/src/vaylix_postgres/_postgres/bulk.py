"""Transactions that rewrite all entries: a restore, and the conversion to or from sealed values.

Each locks the writers out before it takes its snapshot, and lets the readers go on. A restore
deletes rows: after TRUNCATE, a reader with an older snapshot would find an empty table. A
conversion copies them to a new table, since the dead rows of the old one would keep clear values.
"""

from __future__ import annotations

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
_COPY_PRIVILEGES: Final = b"""
DO $$
DECLARE
    source pg_class := pg_class FROM pg_class WHERE oid = '{table}'::regclass;
    granted record;
BEGIN
    EXECUTE 'ALTER TABLE %(target)b OWNER TO ' || source.relowner::regrole;
    FOR granted IN SELECT * FROM aclexplode(source.relacl) LOOP
        EXECUTE 'GRANT ' || granted.privilege_type || ' ON %(target)b TO '
            || CASE granted.grantee WHEN 0 THEN 'PUBLIC' ELSE granted.grantee::regrole::text END;
    END LOOP;
END $$"""
# With the higher revision, a server of the other form can no longer swap the row.
_REPLACE_SHARED: Final = b"UPDATE vaylix_shared SET content = $1, revision = revision + 1"
# Removes the earlier versions of that row. Not Final: a test replaces it.
_VACUUM_SHARED = Statement(b"VACUUM (FULL, SKIP_LOCKED) vaylix_shared")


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
    steps, tables = [target.statement(sql) for sql in CREATE_ENTRIES], [target.table]
    if key is None:
        steps.append(Statement(b"DROP TABLE vaylix_keys"))
    else:
        check = _REQUIRE_KEY % (KEY_ID_BYTES, key[:KEY_ID_BYTES].hex().encode())
        steps += [target.statement(check), Statement(CREATE_KEYS), Statement(ADD_KEY, (key,))]
        tables.append(b"vaylix_keys")
    steps += [source.statement(_COPY_PRIVILEGES % {b"target": table}) for table in tables]
    if shared.ntuples:
        content = conversion.shared(shared.get_value(0, 0) or b"")
        steps.append(Statement(_REPLACE_SHARED, (content,)))
    await connection.run(*steps)
    async with aclosing(read_pages(connection, source)) as views:
        async for view in views:
            await connection.run(*target.write(conversion.entries(view.entries), {}, _NO_VIEW))
    # Sealed entries need no trigger: only servers that assign revisions can write them.
    trigger = [target.statement(revisions.MIGRATE)] if key is None else []
    await _run_locking(connection, source.statement(b"DROP TABLE {table}"), *trigger)
    await commit(connection, source)
    # The conversion is complete without it.
    with partly_applied("after the commit"), suppress(StatementError):
        await connection.run(_VACUUM_SHARED)


async def _exclude_writers(
    connection: Connection, dialect: Dialect, *statements: Statement
) -> list[PGresult]:
    """Begin the transaction; return the results of its first statements."""
    results = await _run_locking(
        connection,
        Statement(b"BEGIN ISOLATION LEVEL SERIALIZABLE"),
        # The locks of a server that is lost end after this time.
        Statement(b"SET LOCAL idle_in_transaction_session_timeout = '10s'"),
        Statement(b"SET LOCAL lock_timeout = %d" % (LOCK_SECONDS * 1000)),
        Statement(revisions.DISABLE_TRIGGER),
        dialect.statement(b"LOCK TABLE {table} IN EXCLUSIVE MODE"),
        Statement(b"SELECT pg_advisory_xact_lock(%b)" % _ADVISORY_KEY),
        *statements,
    )
    return results[-len(statements) :]


async def _run_locking(connection: Connection, *statements: Statement) -> list[PGresult]:
    try:
        return await connection.run(*statements)
    except StatementError as error:
        if not error.is_lock_timeout:
            raise
        raise EngineUnavailableError(
            "the table stays in use by a long transaction, such as a restore or a dump"
        ) from error
