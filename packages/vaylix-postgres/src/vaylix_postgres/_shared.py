"""The row of shared users, in SQL that both databases accept.

It has its own table: a reserved key would vanish with a TRUNCATE of the entries.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._arrays import bigint
from vaylix_postgres._connection import Statement
from vaylix_postgres._dialect import Dialect, Upgrade, number_of
from vaylix_server.interfaces import EngineKeys, EngineUnavailableError, SharedRow

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from psycopg.pq.abc import PGresult

    from vaylix_postgres._connection import Connection


FEATURE: Final = "shared users"
_CREATE: Final = b"""
CREATE TABLE IF NOT EXISTS vaylix_shared (
    id int8 PRIMARY KEY, revision int8 NOT NULL, content bytea NOT NULL)"""
# Without a parameter, CockroachDB reuses the plan.
_READ: Final = (
    b"SELECT revision, CASE WHEN revision <> %d THEN content END FROM vaylix_shared WHERE id = 1"
)
_INSERT: Final = b"INSERT INTO vaylix_shared VALUES (1, $1, $2) ON CONFLICT (id) DO NOTHING"
_UPDATE: Final = (
    b"UPDATE vaylix_shared SET revision = $1, content = $2 WHERE id = 1 AND revision = $3"
)


def shared_upgrade(is_readable: bytes) -> Upgrade:
    """Return the step that adds the table. A role that may not read it lacks the feature."""
    return Upgrade(FEATURE, is_readable, (_CREATE,), new_table=b"vaylix_shared")


async def find_missing_grant(
    connection: Connection, dialect: Dialect, missing_features: Container[str]
) -> str:
    """Return the GRANT that this role needs if there are shared users that it cannot read."""
    if FEATURE not in missing_features or not await dialect.hides_shared_row(connection):
        return ""
    (role,) = await connection.run(Statement(b"SELECT quote_ident(current_user::text)"))
    name = (role.get_value(0, 0) or b"").decode(errors="replace")
    return f"GRANT SELECT, INSERT, UPDATE ON vaylix_shared TO {name}"


def known_revision_of(keys: Sequence[bytes]) -> int | None:
    """Return the revision that the server knows, None if it does not ask for the row."""
    return keys.shared_revision if isinstance(keys, EngineKeys) else None


class SharedQuery:
    """Reads the row, also within the round trip of other statements."""

    def __init__(self, dialect: Dialect, known_revision: int | None) -> None:
        self._is_asked = known_revision is not None
        self._missing_grant = dialect.missing_grant
        self.statements: tuple[Statement, ...] = ()
        if known_revision is not None and FEATURE not in dialect.missing_features:
            self.statements = (Statement(_READ % known_revision),)

    def row_of(self, results: Sequence[PGresult]) -> SharedRow | None:
        """Return the row, None if it was not asked for. `results` begin with that of the query."""
        if self.statements and results[0].ntuples:
            return SharedRow(number_of(results[0], 0, 0), results[0].get_value(0, 1) or b"")
        return SharedRow(missing_grant=self._missing_grant) if self._is_asked else None


def swap_statement(dialect: Dialect, expected_revision: int, row: SharedRow) -> Statement:
    """Return the statement that writes one row if the revision is as expected, else none."""
    if FEATURE in dialect.missing_features:
        raise EngineUnavailableError(
            "--share-users needs the table vaylix_shared; run `vaylix engine upgrade`, or grant "
            "SELECT, INSERT and UPDATE on it to the role of the URL"
        )
    columns = (bigint(row.revision), row.content)
    if not expected_revision:
        return Statement(_INSERT, columns)
    return Statement(_UPDATE, (*columns, bigint(expected_revision)))
