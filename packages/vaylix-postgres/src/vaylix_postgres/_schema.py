"""The tables, and their creation in a new database.

Entries are sorted by the position of a key in a SCAN, which is a hash. So neighbours in the table
have nothing in common, and a database that shards the table by range spreads the load.
"""

from __future__ import annotations

from typing import Final

from vaylix_postgres._connection import Connection, Statement, StatementError

__all__ = ["ensure_schema"]

# Another connection creates the same catalog row, table or row type at this moment.
_ALREADY_EXISTS: Final = ("23505", "42P07", "42710")

# `vaylix_care` is created last, so its existence means that the schema is complete.
_IS_COMPLETE: Final = Statement(b"SELECT 1 WHERE to_regclass('vaylix_care') IS NOT NULL")
_CREATE: Final = (
    b"BEGIN ISOLATION LEVEL READ COMMITTED",
    # YugabyteDB shards tables by hash by default.
    b"""
SELECT set_config(name, 'off', true) FROM pg_settings
WHERE name = 'yb_use_hash_splitting_by_default'""",
    # Unsigned numbers are stored bit for bit, so one of 2**63 or more is negative.
    b"""
CREATE TABLE IF NOT EXISTS vaylix_entries (
    position bigint NOT NULL,
    key bytea NOT NULL,
    value bytea NOT NULL,
    version bigint NOT NULL,
    expires_at_ms bigint NOT NULL,
    PRIMARY KEY (position, key)
)""",
    b"""
CREATE INDEX IF NOT EXISTS vaylix_entries_expiry ON vaylix_entries (expires_at_ms)
    WHERE expires_at_ms > 0""",
    b"CREATE TABLE IF NOT EXISTS vaylix_care (id int PRIMARY KEY, tended_at_ms bigint NOT NULL)",
    b"COMMIT",
)


async def ensure_schema(connection: Connection) -> None:
    """Create what is missing; any number of connections may do so at once."""
    failure: StatementError | None = None
    while not (await connection.run(_IS_COMPLETE))[0].ntuples:
        # The loser of a race can fail in other ways too, so a failure counts only after the check.
        if failure and not failure.is_conflict and failure.sqlstate not in _ALREADY_EXISTS:
            raise failure
        try:
            await connection.run(*map(Statement, _CREATE))
        except StatementError as error:
            failure = error
            await connection.roll_back()
        else:
            return
