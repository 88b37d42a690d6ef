"""Hashes on PostgreSQL."""

import psycopg
import pytest
import redis

from support.engine_kinds import check_upgrade_beside_a_release
from support.released_engine import released_store  # noqa: F401  # A fixture.
from support.resp_process import resp_url
from vaylix_postgres import PostgresStore
from vaylix_server.interfaces import EngineUnavailableError


@pytest.mark.medium
async def test_hashes_need_the_upgrade(postgres, released_store, tmp_path):  # noqa: F811
    await check_upgrade_beside_a_release(postgres.new_database(), released_store, tmp_path)


@pytest.mark.medium
def test_the_redis_port_serves_hashes(postgres, tmp_path):
    flags = ("--data-engine=postgres", f"--data-engine-url={postgres.new_database()}")
    with resp_url(tmp_path, *flags) as url, redis.from_url(url) as client:
        client.set("text", "1")
        client.hset("hash", "a", "1")
        assert client.hincrby("hash", "a") == 2
        assert client.copy("hash", "copy")
        assert sorted(client.scan_iter(_type="hash")) == [b"copy", b"hash"]
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            client.append("copy", "x")
        assert client.hgetall("copy") == {b"a": b"2"}


@pytest.mark.long
async def test_the_upgrade_gives_up_behind_a_long_transaction(postgres):
    url = postgres.new_database()
    first, store = PostgresStore(url), PostgresStore(url)
    await first.tend()
    await first.close()
    postgres.execute("ALTER TABLE vaylix_entries DROP kind, DROP kind_revision", url=url)
    with psycopg.connect(url) as dump:
        dump.execute("SELECT FROM vaylix_entries")
        with pytest.raises(EngineUnavailableError, match="such as a pg_dump"):
            await store.upgrade(lambda _feature: None)
    await store.upgrade(lambda _feature: None)
    assert not store.missing_features
    await store.close()
