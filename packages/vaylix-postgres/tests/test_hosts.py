"""Among several hosts the engine uses the one that can be written."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from vaylix_postgres import PostgresStore
from vaylix_server.interfaces import EngineUnavailableError
from vaylix_storage import Entry

if TYPE_CHECKING:
    from conftest import Postgres

ENTRIES = {b"a": Entry(b"v", 1, 0)}


async def test_a_standby_that_comes_first_is_skipped_unless_the_url_says_otherwise(
    postgres: Postgres, standby: Postgres
) -> None:
    url = postgres.new_database().replace("host=", f"host={standby.home},")
    store = PostgresStore(url)
    await store.transact(list(ENTRIES), lambda _: ENTRIES)
    assert (await store.read(list(ENTRIES))).entries == ENTRIES
    await store.close()
    with pytest.raises(EngineUnavailableError, match="hot standby"):
        await PostgresStore(standby.url("postgres")).read([b"a"])
    with pytest.raises(EngineUnavailableError, match="read-only transaction"):
        await PostgresStore(standby.url("postgres") + "&target_session_attrs=any").read([b"a"])


async def test_a_read_only_primary_serves_reads_only_if_it_is_the_only_host(
    postgres: Postgres,
) -> None:
    url = postgres.new_database()
    writer = PostgresStore(url)
    await writer.transact(list(ENTRIES), lambda _: ENTRIES)
    await writer.close()
    url += "&options=-cdefault_transaction_read_only%3Don"
    alone = PostgresStore(url)
    assert (await alone.read([b"a"])).entries == ENTRIES
    await alone.close()
    with pytest.raises(EngineUnavailableError, match="read-only"):
        await PostgresStore(url.replace("host=", f"host={postgres.home},")).read([b"a"])
