"""Hashes on CockroachDB."""

from support.engine_kinds import check_upgrade_beside_a_release
from support.released_engine import released_store  # noqa: F401  # A fixture.


async def test_hashes_need_the_upgrade(cockroach, released_store, tmp_path):  # noqa: F811
    url = cockroach.url(cockroach.new_database())
    await check_upgrade_beside_a_release(url, released_store, tmp_path, renewed_kind=0)
