"""Optional parts of the schema: new tables have them, and `vaylix engine upgrade` adds them.

A server never adds one to existing tables, since its timeout would cancel a long step. Servers of
all releases work before, during and after each step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from vaylix_postgres._connection import Statement

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from vaylix_postgres._connection import Connection


class Upgrade(NamedTuple):
    """The step that adds one feature to the schema."""

    feature: str
    # An SQL condition that holds once the step is complete.
    is_done: bytes
    # Each runs on its own, beside running servers. After an interruption all run again.
    statements: tuple[bytes, ...]
    # What runs instead while the tables are created, if it differs.
    at_creation: tuple[bytes, ...] | None = None
    # A table that the statements create. The roles that may write entries get access to it.
    new_table: bytes | None = None


def creation_statements(upgrades: Iterable[Upgrade]) -> list[bytes]:
    """Return the statements that complete new tables."""
    return [
        sql
        for each in upgrades
        for sql in (each.statements if each.at_creation is None else each.at_creation)
    ]


async def missing_features(connection: Connection, upgrades: Sequence[Upgrade]) -> frozenset[str]:
    """Return the features whose steps are not complete."""
    query = b"SELECT " + b", ".join(each.is_done for each in upgrades)
    (done,) = await connection.run(Statement(query))
    return frozenset(
        each.feature for column, each in enumerate(upgrades) if done.get_value(0, column) != b"\x01"
    )


async def apply_upgrade(
    connection: Connection, upgrade: Upgrade, writers: Statement, *, has_transactional_ddl: bool
) -> None:
    """Run one step. A new table appears together with its grants, or not at all.

    `writers` selects the quoted names of the roles that may write entries.
    """
    statements = list(upgrade.statements)
    if (table := upgrade.new_table) is not None:
        (roles,) = await connection.run(writers)
        grant = b"GRANT SELECT, INSERT, UPDATE, DELETE ON %b TO " % table
        statements += [grant + (roles.get_value(row, 0) or b"") for row in range(roles.ntuples)]
        if has_transactional_ddl:
            await connection.run(*map(Statement, (b"BEGIN", *statements, b"COMMIT")))
            return
        statements = [sql.replace(table, table + b"_new") for sql in statements]
        statements.append(b"ALTER TABLE %b_new RENAME TO %b" % (table, table))
    for sql in statements:
        await connection.run(Statement(sql))
