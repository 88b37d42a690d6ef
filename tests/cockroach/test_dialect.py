"""The engine `postgres` keeps its contract on three nodes of CockroachDB."""

import asyncio
import os
import re
from contextlib import asynccontextmanager

import psycopg
import pytest

from support.cockroach import until
from vaylix_postgres import PostgresStore, _cockroach, vaylix_data_engines
from vaylix_server.interfaces import EngineKeys, EngineUnavailableError, TrackedChange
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


def retention_seconds(cockroach, database):
    query = "SHOW ZONE CONFIGURATION FOR TABLE vaylix_"
    zones = [cockroach.sql(query + table, database)[0][1] for table in ("entries", "due")]
    return [int(re.search(r"gc.ttlseconds = (\d+)", zone)[1]) for zone in zones]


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
    assert retention_seconds(cockroach, database) == [60, 60]


async def test_existing_tables_get_the_short_retention_unless_another_was_chosen(cockroach):
    database = cockroach.new_database()

    async def start_after(**zones):
        for table, zone in zones.items():
            cockroach.sql(f"ALTER TABLE vaylix_{table} CONFIGURE ZONE {zone}", database)
        async with store_at(cockroach.url(database)) as store:
            await store.tend()
        return retention_seconds(cockroach, database)

    assert await start_after() == [60, 60]
    assert await start_after(due="DISCARD") == [60, 60]
    assert await start_after(entries="DISCARD", due="DISCARD") == [60, 60]
    assert await start_after(entries="USING gc.ttlseconds = 700", due="DISCARD") == [700, 700]
    assert await start_after(due="USING gc.ttlseconds = 800") == [700, 800]


async def test_a_server_that_freezes_before_its_commit_holds_no_lock(cockroach):
    database, seen = cockroach.new_database(), []
    url = cockroach.url(database)

    class Freezing(TrackedChange):
        def mark_committing(self):
            with psycopg.connect(url, autocommit=True, client_encoding="utf8") as other:
                other.execute("SET statement_timeout = '30s'")
                seen.append(other.execute("SELECT value FROM vaylix_entries").fetchall())
            super().mark_committing()

    async with store_at(url) as store:
        await write(store, b"old")
        await store.transact([KEY], Freezing(lambda _: {KEY: Entry(b"new", 2, 0)}))
        assert seen[0] == [(b"old",)]
        assert (await store.read([KEY])).entries[KEY].value == b"new"


async def test_a_server_that_freezes_within_its_writes_costs_the_others_one_timeout(cockroach):
    url = cockroach.url(cockroach.new_database())
    async with store_at(url) as store:
        await write(store, b"old")
        with psycopg.connect(url, client_encoding="utf8") as frozen:
            frozen.execute("UPDATE vaylix_entries SET value = 'frozen' WHERE true")
            # The read waits until the write has taken its lock.
            frozen.execute("SELECT value FROM vaylix_entries")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(write(store, b"blocked"), 1)
            assert (await store.read([KEY])).entries[KEY].value == b"old"
            await write(store, b"new")
            with pytest.raises(psycopg.errors.SerializationFailure):
                frozen.commit()
        assert (await store.read([KEY])).entries[KEY].value == b"new"


async def test_a_write_to_a_tiny_table_does_not_wait_for_another_key(cockroach):
    database = cockroach.new_database()
    url = cockroach.url(database, 0)
    async with store_at(url) as store:
        await write(store, b"old")
        cockroach.sql("CREATE STATISTICS tiny FROM vaylix_entries", database, 0)
        plan = "EXPLAIN (OPT, VERBOSE) SELECT id FROM vaylix_entries"
        until(lambda: "[rows=1]" in str(cockroach.sql(plan, database, 0)))
        with psycopg.connect(url, client_encoding="utf8") as other:
            other.execute("UPDATE vaylix_entries SET value = 'locked' WHERE true")
            other.execute("SELECT value FROM vaylix_entries")
            async with asyncio.timeout(20):
                await store.transact([b"free"], lambda _: {b"free": Entry(b"", 1, 0)})


async def test_a_refused_write_is_known_to_have_changed_nothing(cockroach):
    database = cockroach.new_database()
    async with store_at(cockroach.url(database)) as store:
        await write(store, b"old")
        cockroach.sql("DROP TABLE vaylix_due", database)
        with pytest.raises(EngineUnavailableError, match="vaylix_due"):
            await write(store, None)
    assert cockroach.sql("SELECT value FROM vaylix_entries", database) == [(b"old",)]


async def test_a_transaction_rewrites_64_mebibytes(cockroach):
    database, value = cockroach.new_database(), bytes(256 * 1024)
    keys = EngineKeys(
        [b"%d" % each for each in range(256)], without_value=[], value_bytes_max=2**26
    )
    async with store_at(cockroach.url(database)) as store:
        await store.transact(keys, lambda _: dict.fromkeys(keys, Entry(value, 1, 0)))
        await store.transact(
            keys, lambda view: {key: Entry(old.value, 2, 0) for key, old in view.entries.items()}
        )
    query = "SELECT sum(length(value)) FROM vaylix_entries WHERE version = 2"
    assert cockroach.sql(query, database) == [(2**26,)]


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
