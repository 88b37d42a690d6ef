"""Hashes on PostgreSQL."""

import pytest

from support.engine_kinds import check_upgrade_beside_a_release
from support.released_engine import released_store  # noqa: F401  # A fixture.


@pytest.mark.medium
async def test_hashes_need_the_upgrade(postgres, released_store, tmp_path):  # noqa: F811
    await check_upgrade_beside_a_release(postgres.new_database(), released_store, tmp_path)
