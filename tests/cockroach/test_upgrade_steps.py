"""`engine upgrade` relies on no transaction, which CockroachDB 25 commits at each DDL statement."""

import pytest

from vaylix_postgres import PostgresStore
from vaylix_postgres._connection import Connection
from vaylix_server.interfaces import SharedRow


@pytest.mark.parametrize("interrupted_at", [b"GRANT", b"ALTER TABLE"])
async def test_an_interrupted_step_leaves_no_table_without_its_grants(
    cockroach, monkeypatch, interrupted_at
):
    database, run = cockroach.new_database(), Connection.run
    store = PostgresStore(cockroach.url(database))
    await store.tend()
    await store.close()
    for sql in (
        "DROP TABLE vaylix_shared",
        "CREATE USER IF NOT EXISTS writer",
        "GRANT ALL ON vaylix_entries TO writer",
    ):
        cockroach.sql(sql, database)

    async def run_without_transactions(connection, *statements):
        results = []
        for statement in statements:
            if statement.sql.startswith(interrupted_at):
                raise InterruptedError
            if statement.sql not in {b"BEGIN", b"COMMIT"}:
                results += await run(connection, statement)
        return results

    await store.read([b"a"])
    with monkeypatch.context() as patch:
        patch.setattr(Connection, "run", run_without_transactions)
        with pytest.raises(InterruptedError):
            await store.upgrade(lambda _: None)
    await store.close()
    await store.upgrade(lambda _: None)
    assert "writer" in str(cockroach.sql("SHOW GRANTS ON vaylix_shared", database))
    assert await store.swap_shared(0, SharedRow(1, b"users"))
    await store.close()
