"""A table that a release has written is served unchanged (`tests/compat/releases`)."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from compat.released_data import Contents, archives, unpack
from vaylix_server import Settings
from vaylix_server.testing import serve_in_memory

if TYPE_CHECKING:
    from conftest import Postgres

ARCHIVES = archives("postgres")


@pytest.mark.parametrize("archive", ARCHIVES.values(), ids=list(ARCHIVES))
async def test_every_key_and_user_is_there(
    archive: Path, postgres: Postgres, tmp_path: Path
) -> None:
    unpack(archive, tmp_path)
    contents = Contents(archive)
    url = postgres.new_database()
    postgres.execute((tmp_path / "table.sql").read_text(), url=url)
    settings = Settings(
        data_engine="postgres",
        data_engine_url=url,
        password=contents.admin_password,
        # Also the time limit of the engine, and the machine may be busy.
        replication_ack_timeout_ms=20_000,
    )
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.login()
        await contents.check_keys(client)
        await contents.check_access(client)
        await contents.check_revisions(client)
        await contents.check_once_records(client)
        await contents.check_versions(client)
