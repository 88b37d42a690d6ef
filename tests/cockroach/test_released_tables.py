"""The tables that a release has written are served unchanged (`tests/compat/releases`)."""

import asyncio
from dataclasses import replace

import pytest

from compat.released_data import Contents, admin_of, archives, check_shared_tables, unpack
from support.cockroach import until
from support.released_engine import released_store, upgrade_beside_a_release  # noqa: F401
from vaylix_server import Settings
from vaylix_server.testing import serve_in_memory

ARCHIVES, SHARED = archives("cockroach"), archives("cockroach_shared")
TOMBSTONES = "SELECT id FROM vaylix_entries WHERE version = 0"


def load(archive, cockroach, directory):
    """Unpack an archive, and load its tables; return the database and the settings for it."""
    unpack(archive, directory)
    database = cockroach.new_database()
    for statement in (directory / "table.sql").read_text().split(";\n")[:-1]:
        cockroach.sql(statement, database)
    return database, Settings(
        data_engine="postgres",
        data_engine_url=cockroach.url(database),
        # Also the time limit of the engine, and the machine may be busy.
        replication_ack_timeout_ms=20_000,
    )


@pytest.mark.parametrize("archive", ARCHIVES.values(), ids=list(ARCHIVES))
async def test_every_key_and_user_is_there_and_tombstones_are_swept(archive, cockroach, tmp_path):
    contents = Contents(archive)
    database, settings = load(archive, cockroach, tmp_path)
    assert cockroach.sql(TOMBSTONES, database)
    settings = replace(settings, password=contents.admin_password)
    async with serve_in_memory(tmp_path, settings) as server:
        await asyncio.to_thread(until, lambda: not cockroach.sql(TOMBSTONES, database), 120)
        client = await admin_of(server)
        await contents.check_keys(client)
        await contents.check_exact_expiry(client)
        await contents.check_access(client)
        await contents.check_revisions(client)
        await contents.check_once_records(client)
        await contents.check_versions(client)


@pytest.mark.parametrize("archive", SHARED.values(), ids=list(SHARED))
async def test_upgraded_tables_have_every_key_hash_and_shared_user(archive, cockroach, tmp_path):
    _, settings = load(archive, cockroach, tmp_path)
    await check_shared_tables(archive, tmp_path, settings)


# A node that first reads a table during its renaming can keep the lease of the outdated schema.
# The upgrade then waits about five minutes, which exceeds the time limit of a coroutine test.
@pytest.mark.timeout(900)
def test_running_servers_use_an_upgrade(cockroach, released_store, tmp_path):  # noqa: F811
    url = cockroach.url(cockroach.new_database())
    asyncio.run(upgrade_beside_a_release(url, released_store, tmp_path))
