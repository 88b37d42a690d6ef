"""Revisions in the table: its migration, other writers, and the order of commits."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import psycopg
import pytest

import vaylix_protocol as vtp
from compat.released_data import archives, unpack
from vaylix_postgres import PostgresStore
from vaylix_server import Settings
from vaylix_server.interfaces import EngineKeys, EngineUnavailableError, EngineView
from vaylix_server.testing import WireClient, serve_in_memory
from vaylix_server.write.engine import lifecycle
from vaylix_storage import Entry, make_entry, position_of

if TYPE_CHECKING:
    from support.postgres import Postgres

KEY = b"key"
HOUR_MS = 3_600_000


@pytest.fixture
def released_url(postgres: Postgres, tmp_path: Path) -> str:
    """A database with the tables and rows of the last release without revisions."""
    unpack(archives("postgres")["79324c4-postgres"], tmp_path / "archive")
    url = postgres.new_database()
    postgres.execute((tmp_path / "archive" / "table.sql").read_text(), url=url)
    return url


@asynccontextmanager
async def client_of(url: str, directory: Path) -> AsyncIterator[WireClient]:
    settings = Settings(
        storage_backend="memory",
        disable_auth=True,
        data_engine="postgres",
        data_engine_url=url,
        replication_ack_timeout_ms=20_000,
    )
    async with serve_in_memory(directory, settings) as server:
        yield await server.handshake()


async def revision_of(client: WireClient, key: bytes = KEY) -> int:
    return (await client.ask(vtp.Read((key,)))).items[0].revision


def python_path(sources: Path) -> str:
    return os.pathsep.join(map(str, sources.glob("packages/*/src")))


def query(url: str, sql: str) -> list[tuple]:
    with psycopg.connect(url) as connection:
        return connection.execute(sql).fetchall()


async def tend_once(url: str) -> None:
    store = PostgresStore(url)
    try:
        await store.read([KEY])
        await store.tend()
    finally:
        await store.close()


async def test_servers_that_start_at_once_migrate_without_rewriting_a_row(
    released_url: str,
) -> None:
    rows = "SELECT pg_relation_filenode(tableoid), xmin, key, %s FROM vaylix_entries"
    live = " WHERE expires_at_ms = 0 ORDER BY key"
    before = query(released_url, rows % "1" + live)
    await asyncio.gather(*(tend_once(released_url) for _ in range(6)))
    assert before
    assert query(released_url, rows % "revision" + live) == before


async def test_a_migration_gives_way_to_a_long_transaction(released_url: str) -> None:
    with psycopg.connect(released_url) as dump:
        dump.execute("SELECT count(*) FROM vaylix_entries")
        with pytest.raises(EngineUnavailableError, match=r"cannot add revisions.*long transaction"):
            await tend_once(released_url)
        assert query(released_url, "SELECT 1 FROM pg_locks WHERE NOT granted") == []
    await tend_once(released_url)


async def test_a_role_that_cannot_migrate_gets_a_remedy_and_works_once_the_owner_has(
    postgres: Postgres, released_url: str, tmp_path: Path
) -> None:
    postgres.execute(
        "CREATE ROLE limited LOGIN",
        "GRANT SELECT, INSERT, UPDATE, DELETE ON vaylix_entries, vaylix_care TO limited",
        url=released_url,
    )
    limited = released_url.replace("user=vaylix", "user=limited")
    async with client_of(limited, tmp_path) as client:
        reply = await client.ask(vtp.Set(KEY, b"1"))
        assert reply.code == "SRV-003"
        assert "as a role that owns the table" in reply.message
        await tend_once(released_url)
        while dict((await client.ask(vtp.Health())).pairs)[b"status"] != b"ready":
            await asyncio.sleep(0.05)
        assert await client.ask(vtp.Set(KEY, b"1")) == vtp.Ok()
        first = await revision_of(client)
        postgres.execute("UPDATE vaylix_entries SET value = '2' WHERE key = 'key'", url=limited)
        assert await revision_of(client) > first > 1


async def test_an_entry_from_before_revisions_keeps_revision_1_until_it_is_stored_again(
    postgres: Postgres, released_url: str, tmp_path: Path
) -> None:
    row = f"({position_of(KEY)}, 'key', '1', 1, 0)"
    postgres.execute(f"INSERT INTO vaylix_entries VALUES {row}", url=released_url)
    async with client_of(released_url, tmp_path) as client:
        await client.ask(vtp.Expire(KEY, 3600))
        assert await revision_of(client) == 1
        write = vtp.Atomic((vtp.RevisionGuard(KEY, 1),), (vtp.Set(KEY, b"1"),))
        assert (await client.ask(write)).revision == await revision_of(client) > 1


async def test_a_renewal_that_commits_after_the_former_expiry_keeps_its_revision(
    postgres: Postgres,
) -> None:
    store = PostgresStore(postgres.new_database())
    for expires_at_ms in (1, 2**60):
        entry = make_entry(b"held", 1, expires_at_ms, 7)
        await store.transact(revised(), lambda _, entry=entry: {KEY: entry})
    assert (await store.read(revised())).entries == {KEY: entry}
    await store.close()


def revised() -> EngineKeys:
    return EngineKeys(
        [KEY], without_value=(), value_bytes_max=100, with_revisions=True, revision_count=1
    )


async def test_a_writer_takes_its_revision_after_a_key_came_and_went(postgres: Postgres) -> None:
    url = postgres.new_database()
    store = PostgresStore(url)
    await store.tend()
    with psycopg.connect(url) as other:
        other.execute("INSERT INTO vaylix_entries VALUES (%s, 'key', '', 1, 0)", [position_of(KEY)])
        call = asyncio.create_task(store.transact(revised(), create))
        while not query(url, "SELECT 1 FROM pg_locks WHERE NOT granted"):
            await asyncio.sleep(0.01)
        other.execute("UPDATE vaylix_entries SET version = 2")
        (used,) = other.execute("DELETE FROM vaylix_entries RETURNING revision").fetchone()
    await call
    assert (await store.read(revised())).entries[KEY].revision > used
    await store.close()


def create(view: EngineView) -> Mapping[bytes, Entry]:
    return {KEY: make_entry(b"", 1, 0, view.revisions[0])}


async def test_the_first_revision_after_a_switchover_without_the_sequence_has_grown(
    postgres: Postgres,
) -> None:
    url = postgres.new_database()
    store = PostgresStore(url)
    await store.transact(revised(), create)
    before = (await store.read(revised())).entries[KEY].revision
    postgres.execute("ALTER SEQUENCE vaylix_revisions RESTART", url=url)
    await store.transact(revised(), create)
    assert (await store.read(revised())).entries[KEY].revision > before
    await store.close()


async def test_revisions_grow_after_the_database_went_back_to_a_backup(
    postgres: Postgres, tmp_path: Path
) -> None:
    url = postgres.new_database()
    async with client_of(url, tmp_path) as client:
        await client.ask(vtp.Set(KEY, b"1"))
        before = await revision_of(client)
    an_hour_ago = before - HOUR_MS * 1024
    postgres.execute(
        "TRUNCATE vaylix_entries", f"SELECT setval('vaylix_revisions', {an_hour_ago})", url=url
    )
    async with client_of(url, tmp_path) as client:
        await client.ask(vtp.Set(KEY, b"1"))
        assert before < await revision_of(client) < 2**53


async def test_a_caller_that_knows_no_revisions_sees_none_and_its_rows_get_one(
    postgres: Postgres,
) -> None:
    store = PostgresStore(postgres.new_database())
    await store.transact([KEY], lambda _: {KEY: Entry(b"1", 1, 0)})
    assert (await store.read([KEY])).entries == {KEY: Entry(b"1", 1, 0)}
    assert (await store.read(revised())).entries[KEY].revision > 1
    await store.close()


@pytest.mark.medium
async def test_a_sequence_with_a_cache_degrades_a_server_that_keeps_serving(
    postgres: Postgres, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def health_when(status: bytes) -> dict[bytes, bytes]:
        while (facts := dict((await client.ask(vtp.Health())).pairs))[b"status"] != status:
            await asyncio.sleep(0.02)
        return facts

    monkeypatch.setattr(lifecycle, "MAINTAIN_SECONDS", 0.05)
    url = postgres.new_database()
    async with client_of(url, tmp_path) as client:
        await health_when(b"ready")
        postgres.execute("ALTER SEQUENCE vaylix_revisions CACHE 100", url=url)
        facts = await health_when(b"degraded")
        assert facts[b"ready"] == b"true"
        assert await client.ask(vtp.Set(KEY, b"1")) == vtp.Ok()
        postgres.execute(facts[b"reason"].partition(b"; run ")[2].decode(), url=url)
        await health_when(b"ready")
