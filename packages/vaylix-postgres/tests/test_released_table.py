"""A table that a release has written is served unchanged (`tests/compat/releases`)."""

from __future__ import annotations

import asyncio
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from compat.released_data import Contents, admin_of, archives, check_shared_tables, unpack
from vaylix_server import Settings
from vaylix_server.testing import serve_in_memory

if TYPE_CHECKING:
    from support.postgres import Postgres

ARCHIVES, DUMPS = archives("postgres"), archives("postgres_shared", "postgres_encrypted")
RESTORE_PROGRAMS = list(Path("/usr/lib/postgresql").glob("*/bin/pg_restore"))


def settings_for(url: str) -> Settings:
    # The timeout is also the time limit of the engine, and the machine may be busy.
    return Settings(data_engine="postgres", data_engine_url=url, replication_ack_timeout_ms=20_000)


@pytest.mark.parametrize("archive", ARCHIVES.values(), ids=list(ARCHIVES))
async def test_every_key_and_user_is_there(
    archive: Path, postgres: Postgres, tmp_path: Path
) -> None:
    unpack(archive, tmp_path)
    contents = Contents(archive)
    url = postgres.new_database()
    postgres.execute((tmp_path / "table.sql").read_text(), url=url)
    settings = replace(settings_for(url), password=contents.admin_password)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await admin_of(server)
        await contents.check_keys(client)
        await contents.check_access(client)
        await contents.check_revisions(client)
        await contents.check_once_records(client)
        await contents.check_versions(client)


@pytest.mark.medium
@pytest.mark.parametrize("archive", DUMPS.values(), ids=list(DUMPS))
async def test_a_pg_dump_has_every_key_hash_and_shared_user(
    archive: Path, postgres: Postgres, tmp_path: Path
) -> None:
    unpack(archive, tmp_path)
    url = postgres.new_database()
    restore = [max(RESTORE_PROGRAMS), f"--dbname={url}", tmp_path / "pg_dump"]
    await asyncio.to_thread(subprocess.run, restore, check=True)
    await check_shared_tables(archive, tmp_path, settings_for(url))
