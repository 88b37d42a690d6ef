"""The tables that a release has written are served unchanged (`tests/compat/releases`)."""

import asyncio

import pytest

from compat.released_data import Contents, archives, unpack
from support.cockroach import until
from support.released_engine import released_store, upgrade_beside_a_release  # noqa: F401
from vaylix_server import Settings
from vaylix_server.testing import serve_in_memory

ARCHIVES = archives("cockroach")
TOMBSTONES = "SELECT id FROM vaylix_entries WHERE version = 0"


@pytest.mark.parametrize("archive", ARCHIVES.values(), ids=list(ARCHIVES))
async def test_every_key_and_user_is_there_and_tombstones_are_swept(archive, cockroach, tmp_path):
    unpack(archive, tmp_path)
    contents, database = Contents(archive), cockroach.new_database()
    for statement in (tmp_path / "table.sql").read_text().split(";\n")[:-1]:
        cockroach.sql(statement, database)
    assert cockroach.sql(TOMBSTONES, database)
    settings = Settings(
        data_engine="postgres",
        data_engine_url=cockroach.url(database),
        password=contents.admin_password,
        # Also the time limit of the engine, and the machine may be busy.
        replication_ack_timeout_ms=20_000,
    )
    async with serve_in_memory(tmp_path, settings) as server:
        await asyncio.to_thread(until, lambda: not cockroach.sql(TOMBSTONES, database), 120)
        client = await server.login()
        await contents.check_keys(client)
        await contents.check_exact_expiry(client)
        await contents.check_access(client)
        await contents.check_revisions(client)
        await contents.check_once_records(client)
        await contents.check_versions(client)


async def test_running_servers_use_an_upgrade(cockroach, released_store, tmp_path):  # noqa: F811
    await upgrade_beside_a_release(
        cockroach.url(cockroach.new_database()), released_store, tmp_path
    )
