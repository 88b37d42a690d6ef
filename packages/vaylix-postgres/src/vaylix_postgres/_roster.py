"""The reports of the servers, in SQL that both databases accept."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_postgres._connection import Statement
from vaylix_postgres._dialect import Upgrade, number_of
from vaylix_server.interfaces import EngineUnavailableError, ServerRow

if TYPE_CHECKING:
    from vaylix_postgres._connection import Connection
    from vaylix_postgres._dialect import Dialect


_FEATURE: Final = "list of servers"
_KEPT_MS: Final = 3_600_000
_CREATE: Final = b"""
CREATE %b IF NOT EXISTS vaylix_servers (
    name bytea PRIMARY KEY, content bytea NOT NULL, seen_at_ms int8 NOT NULL)"""
_REPORT: Final = b"""
INSERT INTO vaylix_servers VALUES ($1, $2, (%b))
ON CONFLICT (name) DO UPDATE SET content = excluded.content, seen_at_ms = excluded.seen_at_ms"""
_REMOVE: Final = b"DELETE FROM vaylix_servers WHERE name = $1"
_REMOVE_OLD: Final = b"DELETE FROM vaylix_servers WHERE seen_at_ms < (%b) - %d"
_LIST: Final = b"""
SELECT name, content, greatest(0, (%b) - seen_at_ms) FROM vaylix_servers
ORDER BY seen_at_ms DESC LIMIT %d"""


def roster_upgrade(is_readable: bytes, kind: bytes = b"TABLE") -> Upgrade:
    """Return the step that adds the table."""
    return Upgrade(_FEATURE, is_readable, (_CREATE % kind,), new_table=b"vaylix_servers")


async def report_server(
    name: str, content: bytes | None, connection: Connection, dialect: Dialect
) -> None:
    """Store or remove a report, and remove the old ones of other servers."""
    if _FEATURE in dialect.missing_features:
        return
    now, stored = dialect.clock.sql, name.encode(errors="replace")
    await connection.commit(
        *dialect.begin_report,
        Statement(_REMOVE, (stored,))
        if content is None
        else Statement(_REPORT % now, (stored, content)),
        Statement(_REMOVE_OLD % (now, _KEPT_MS)),
        is_durable=False,
    )


async def list_servers(count: int, connection: Connection, dialect: Dialect) -> list[ServerRow]:
    """Return the newest reports."""
    if _FEATURE in dialect.missing_features:
        raise EngineUnavailableError(
            "the list needs the table vaylix_servers; run `vaylix engine upgrade`, or grant "
            "SELECT, INSERT, UPDATE and DELETE on it to the role of the URL"
        )
    found = await dialect.select(connection, Statement(_LIST % (dialect.clock.sql, count)))
    return [
        ServerRow(
            (found.get_value(row, 0) or b"").decode(errors="replace"),
            found.get_value(row, 1) or b"",
            number_of(found, row, 2),
        )
        for row in range(found.ntuples)
    ]
