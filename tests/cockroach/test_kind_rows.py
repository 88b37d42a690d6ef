"""Hashes on CockroachDB."""

import asyncio

import pytest

from support.engine_kinds import KEY, WRITE_HASH, apply, check_upgrade_beside_a_release
from support.released_engine import released_store  # noqa: F401  # A fixture.
from vaylix_postgres import PostgresStore, _cockroach
from vaylix_storage import commands


async def test_hashes_need_the_upgrade(cockroach, released_store, tmp_path):  # noqa: F811
    url = cockroach.url(cockroach.new_database())
    await check_upgrade_beside_a_release(url, released_store, tmp_path)


@pytest.mark.parametrize("end", [commands.Del((KEY,)), commands.Expire(KEY, 1)], ids=repr)
async def test_no_row_of_a_hash_outlasts_its_sweep(cockroach, monkeypatch, end):
    monkeypatch.setattr(_cockroach, "GRACE_MS", 0)
    database = cockroach.new_database()
    store = PostgresStore(cockroach.url(database))
    try:
        await apply(store, WRITE_HASH)
        await apply(store, end)
        async with asyncio.timeout(60):
            while not await store.tend():
                pass
    finally:
        await store.close()
    assert cockroach.sql("SELECT id FROM vaylix_entries", database) == []
