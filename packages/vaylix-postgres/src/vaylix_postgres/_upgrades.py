"""Optional parts of the schema: new tables have them, and `vaylix engine upgrade` adds them.

A server never adds one to existing tables, since its timeout would cancel a long step. Servers of
all releases work before, during and after each step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_postgres._connection import Statement, first_column

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_postgres._connection import Connection
    from vaylix_postgres._dialect import Dialect, Upgrade


def creation_statements(upgrades: Iterable[Upgrade]) -> list[bytes]:
    """Return the statements that complete new tables."""
    return [
        sql
        for each in upgrades
        for sql in (each.statements if each.at_creation is None else each.at_creation)
    ]


def features_query(dialect: Dialect) -> Statement:
    """Return the query whose columns say which steps are complete."""
    return dialect.statement(b"SELECT " + b", ".join(each.is_done for each in dialect.upgrades))


async def missing_features(connection: Connection, dialect: Dialect) -> frozenset[str]:
    """Return the features whose steps are not complete."""
    upgrades = dialect.upgrades
    (done,) = await connection.run(features_query(dialect))
    return frozenset(
        each.feature for column, each in enumerate(upgrades) if done.get_value(0, column) != b"\x01"
    )


async def apply_upgrade(
    connection: Connection, upgrade: Upgrade, dialect: Dialect, *, copies_access: bool = False
) -> None:
    """Run one step. A new table appears together with its grants, or not at all."""
    if (table := upgrade.new_table) is None:
        for sql in upgrade.statements:
            # The statements of one round trip share a transaction.
            await connection.run(dialect.statement(sql), *connection.make_durable)
        return
    if dialect.has_transactional_ddl:
        name, first, last = table, [b"BEGIN"], b"COMMIT"
    else:
        name, first, last = table + b"_new", [], b"ALTER TABLE %b_new RENAME TO %b" % (table, table)
    (writers,) = await connection.run(dialect.statement(dialect.writers))
    for sql in (*first, *upgrade.statements):
        await connection.run(Statement(sql.replace(table, name)))
    if copies_access:
        await dialect.copy_access(connection, name, to_all=False)
    grant = b"GRANT SELECT, INSERT, UPDATE, DELETE ON %b TO " % name
    for role in first_column(writers):
        await connection.run(Statement(grant + role))
    await connection.run(*connection.make_durable, Statement(last))
