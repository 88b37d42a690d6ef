"""The engine `postgres` keeps its contract on three nodes of CockroachDB."""

import asyncio
import os
from contextlib import asynccontextmanager

import pytest

from vaylix_postgres import PostgresStore, _cockroach, vaylix_data_engines
from vaylix_server.interfaces import EngineKeys
from vaylix_server.testing import ENGINE_CHECKS, EngineUnderTest
from vaylix_storage import Entry, make_entry

KEY = b"key"


@asynccontextmanager
async def store_at(url):
    store = PostgresStore(url)
    try:
        yield store
    finally:
        await store.close()


async def write(store, value, expires_at_ms=0):
    """Store a value, or remove it for None; return the revision of that transaction."""
    keys = EngineKeys(
        [KEY], without_value=[KEY], value_bytes_max=0, with_revisions=True, revision_count=1
    )
    used = []

    def change(view):
        used[:] = view.revisions
        return {KEY: None if value is None else make_entry(value, 1, expires_at_ms, used[0])}

    await store.transact(keys, change)
    return used[0]


@pytest.mark.parametrize("check", ENGINE_CHECKS)
async def test_it_passes_the_engine_checks_at_different_nodes(check, cockroach):
    database, (engine,) = cockroach.new_database(), vaylix_data_engines()
    first, second = cockroach.url(database, 0), cockroach.url(database, 1)
    async with store_at(first) as store:
        await store.tend()
    await asyncio.to_thread(cockroach.spread, database, 0, 1, 2)
    await check(EngineUnderTest(engine=engine, url=first, second_url=second))


async def test_several_servers_create_the_tables_at_once(cockroach):
    database = cockroach.new_database()

    async def start(node):
        async with store_at(cockroach.url(database, node)) as store:
            await write(store, b"")

    await asyncio.gather(*map(start, (0, 1, 2, 0)))
    ((_, zone),) = cockroach.sql("SHOW ZONE CONFIGURATION FOR TABLE vaylix_entries", database)
    assert "gc.ttlseconds = 60," in zone


async def test_a_user_who_may_not_configure_zones_gets_working_tables(cockroach):
    database = cockroach.new_database()
    cockroach.sql("CREATE USER plain")
    cockroach.sql(f"GRANT CREATE, SELECT, INSERT, UPDATE, DELETE ON DATABASE {database} TO plain")
    async with store_at(cockroach.url(database).replace("root@", "plain@")) as store:
        await write(store, b"value")
        assert (await store.read([KEY])).entries == {KEY: Entry(b"value", 1, 0)}


@pytest.mark.parametrize("end", [(None,), (b"expired", 1)], ids=["removed", "expired"])
async def test_a_revision_ahead_of_the_clock_outlasts_its_key_and_a_sweep(cockroach, end):
    database = cockroach.new_database()
    async with store_at(cockroach.url(database)) as store:
        # As written through a node whose clock is an hour ahead.
        ahead = await write(store, b"value") + 3_600_000 * 1024
        cockroach.sql(f"UPDATE vaylix_entries SET revision = {ahead} WHERE true", database)
        await write(store, *end)
        assert await store.tend() == 0
        assert await write(store, b"again") > ahead


async def test_a_sweep_leaves_no_row_of_a_removed_key_and_spares_a_renewed_one(
    cockroach, monkeypatch
):
    monkeypatch.setattr(_cockroach, "GRACE_MS", -1000)
    database = cockroach.new_database()
    counts = "SELECT (SELECT count(*) FROM vaylix_entries), count(*) FROM vaylix_due"
    counts += " WHERE due < x'ff'"
    async with store_at(cockroach.url(database)) as store:
        await write(store, b"expired", 1)
        await write(store, b"renewed")
        assert await store.tend() == 0
        assert cockroach.sql(counts, database) == [(1, 0)]
        await write(store, None)
        assert await store.tend() == 1
        assert cockroach.sql(counts, database) == [(0, 0)]


@pytest.mark.timeout(900)
def test_a_key_that_is_overwritten_with_large_values_goes_on_working(cockroach):
    async def overwrite():
        async with store_at(cockroach.url(cockroach.new_database())) as store:
            for _ in range(2000):
                await write(store, value := os.urandom(256 * 1024))
            assert (await store.read([KEY])).entries[KEY].value == value

    asyncio.run(overwrite())
