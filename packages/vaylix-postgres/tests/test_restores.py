"""A `pg_dump` keeps hashes: by the steps of the guide, and in tables that a server has created."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import vaylix_protocol as vtp
from compat.released_data import archives, unpack
from support.engine_kinds import KEY, KEYS, VALUE, WRITE_HASH, apply
from vaylix_postgres import PostgresStore
from vaylix_protocol import hashes
from vaylix_server import Settings
from vaylix_server.testing import serve_in_memory

if TYPE_CHECKING:
    from support.postgres import Postgres

pytestmark = pytest.mark.medium

PAGE = Path(__file__).resolve().parents[3] / "docs/guide/scaling.md"
PROGRAMS = list(Path("/usr/lib/postgresql").glob("*/bin"))
PASSWORD = "correct-horse-1"


async def shell(command: str, directory: Path, **variables: str) -> int:
    environment = {**os.environ, "PATH": f"{max(PROGRAMS)}:{os.environ['PATH']}", **variables}
    finished = await asyncio.to_thread(
        subprocess.run, ["/bin/sh", "-c", command], cwd=directory, env=environment, check=False
    )
    return finished.returncode


def name_of(url: str) -> str:
    return url.partition("///")[2].partition("?")[0]


async def kind_in(url: str) -> int:
    store = PostgresStore(url)
    entry = (await store.read(KEYS)).entries[KEY]
    await store.close()
    assert entry.value == VALUE
    return entry.kind


async def test_the_steps_of_the_guide_restore_hashes_and_users(
    postgres: Postgres, tmp_path
) -> None:
    section = PAGE.read_text(encoding="utf-8").partition("### Restore a pg_dump")[2]
    back_up, restore = re.search(r"(?s)```sh\n(.*?)```", section)[1].splitlines()
    old, new = postgres.new_database(), postgres.new_database()
    # The new role could not restore these.
    postgres.execute("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC", url=old)
    postgres.execute("CREATE ROLE heir LOGIN", f"ALTER DATABASE {name_of(new)} OWNER TO heir")
    new = new.replace("user=vaylix", "user=heir")

    def server_on(url: str):
        settings = Settings(
            data_engine="postgres",
            data_engine_url=url,
            share_users=True,
            replication_ack_timeout_ms=20_000,
        )
        return serve_in_memory(tmp_path / "data", settings)

    async with server_on(old) as server:
        admin = await server.login()
        assert await admin.ask(vtp.CreateUser("app", PASSWORD)) == vtp.Ok()
        assert await admin.ask(vtp.SetTyped(KEY, VALUE, hashes.KIND)) == vtp.Ok()
        assert await shell(back_up, tmp_path, OLD_URL=old) == 0
        assert await admin.ask(vtp.DropUser("app")) == vtp.Ok()
    assert await shell(restore, tmp_path, NEW_URL=new) == 0
    async with server_on(new) as server:
        await server.login("app", PASSWORD)
    assert await kind_in(new) == hashes.KIND
    assert await shell(restore, tmp_path, NEW_URL=new) != 0, "tables exist, so nothing is loaded"


@pytest.mark.parametrize("tables", ["new", "released"])
async def test_a_dump_keeps_its_kinds_in_tables_that_exist(
    postgres: Postgres, tmp_path, tables: str
) -> None:
    old, new = postgres.new_database(), postgres.new_database()
    source, target = PostgresStore(old), PostgresStore(new)
    await apply(source, WRITE_HASH)
    await source.close()
    if tables == "released":
        unpack(archives("postgres")["66e3540-postgres"], tmp_path)
        postgres.execute((tmp_path / "table.sql").read_text(), url=new)
        await apply(target, WRITE_HASH)
        assert target.missing_features == {"hashes in restores", "list of servers"}
        assert await kind_in(new) == hashes.KIND
        await target.upgrade(lambda _: None)
    await target.tend()
    assert not target.missing_features
    await target.close()

    async def kind_after_a_restore() -> int:
        postgres.execute("TRUNCATE vaylix_entries", url=new)
        assert await shell('pg_dump "$OLD" | psql -X "$NEW"', tmp_path, OLD=old, NEW=new) == 0
        return await kind_in(new)

    assert await kind_after_a_restore() == hashes.KIND
    # The write of a program that knows no kinds has left a string.
    postgres.execute("UPDATE vaylix_entries SET version = version + 1", url=old)
    assert await kind_after_a_restore() == 0


async def test_the_tables_of_an_upgrade_take_a_dump_of_only_data(
    postgres: Postgres, tmp_path
) -> None:
    old, new = postgres.new_database(), postgres.new_database()
    source, target = PostgresStore(old), PostgresStore(new)
    await apply(source, WRITE_HASH)
    await target.upgrade(lambda _: None)
    for store in (source, target):
        await store.close()
    copy = 'pg_dump --data-only "$OLD" | psql -X --set=ON_ERROR_STOP=1 "$NEW"'
    assert await shell(copy, tmp_path, OLD=old, NEW=new) == 0
    assert await kind_in(new) == hashes.KIND


async def test_an_upgrade_publishes_no_table_that_a_subscriber_lacks(postgres: Postgres) -> None:
    url, published = postgres.new_database(), "SELECT tablename FROM pg_publication_tables"
    first, second = PostgresStore(url), PostgresStore(url)
    await apply(first, WRITE_HASH)
    await first.close()
    postgres.execute("DROP TABLE vaylix_servers", "CREATE PUBLICATION p FOR ALL TABLES", url=url)
    before = postgres.query(published, url)
    await second.upgrade(lambda _: None)
    assert await second.servers(1) == []
    await second.close()
    assert sorted(postgres.query(published, url)) == sorted(before)


async def test_a_table_without_kinds_takes_rows_with_revisions(
    postgres: Postgres, tmp_path
) -> None:
    url = postgres.new_database()
    unpack(archives("postgres")["79324c4-postgres"], tmp_path)
    postgres.execute((tmp_path / "table.sql").read_text(), url=url)
    store = PostgresStore(url)
    await store.tend()
    await store.close()
    insert = "INSERT INTO vaylix_entries VALUES (0, 'own', '', 1, 0, 7) RETURNING revision > 7"
    assert postgres.query(insert, url) == [(True,)]
