"""Among several hosts the engine uses the one that can be written."""

from __future__ import annotations

import asyncio
import tempfile
from contextlib import asynccontextmanager, closing, suppress
from typing import TYPE_CHECKING

import pytest

from support.released_engine import opened
from vaylix_postgres import PostgresStore
from vaylix_server.interfaces import EngineUnavailableError
from vaylix_storage import Entry

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from support.postgres import Postgres

ENTRIES = {b"a": Entry(b"v", 1, 0)}


@pytest.mark.medium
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


@pytest.mark.medium
async def test_a_role_that_may_not_ask_for_the_role_of_a_host_still_refuses_a_standby(pair) -> None:
    revoke = "REVOKE ALL ON FUNCTION pg_is_in_recovery FROM PUBLIC"
    pair.primary.execute("CREATE ROLE incurious LOGIN", revoke)
    pair.await_replay()
    url = pair.standby.url("postgres").replace("user=vaylix", "user=incurious")
    with pytest.raises(EngineUnavailableError, match="hot standby"):
        await PostgresStore(url).read([b"a"])


READS = (
    lambda store: store.read([b"a"]),
    lambda store: store.scan(0, 9),
    lambda store: store.scan_prefix(b"a", 0, 9),
    lambda store: store.read_prefix(b"a", b"", 9, 999),
    lambda store: store.prefix_tags([b"a"]),
    lambda store: store.count(),
    lambda store: store.read_shared(0),
    lambda store: store.servers(9),
)


@pytest.mark.medium
async def test_a_standby_answers_no_read_and_a_read_only_primary_answers_all(pair) -> None:
    async def dump(store):
        return [view async for view in store.snapshot()]

    async def check(reads, prepare):
        pair.await_replay()
        for option in ("read_only%3Don", "isolation%3Dserializable"):
            # As behind a pooler, the choice of the host does not protect these connections.
            query = f"&target_session_attrs=any&options=-cdefault_transaction_{option}"
            async with (
                opened(PostgresStore(pair.primary.url("postgres") + query)) as primary,
                opened(PostgresStore(pair.standby.url("postgres") + query)) as standby,
            ):
                prepare(primary), prepare(standby)
                for read in reads:
                    await read(primary)
                    with pytest.raises(EngineUnavailableError, match=r"standby|recovery"):
                        await read(standby)

    async with opened(PostgresStore(pair.url)) as owner:
        await owner.tend()
        await check((*READS, dump), lambda _: None)
        await owner.convert(dict, bytes, b"1234")
    await check((*READS, dump, PostgresStore.wrapped_keys), PostgresStore.expect_sealed)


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


async def test_one_timeout_leaves_a_silent_host_however_many_connections_are_idle(
    postgres: Postgres,
) -> None:
    is_silent, relays = False, []

    async def copy(reader, writer) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                if not is_silent:
                    writer.write(data)

    async def relay(reader, writer) -> None:
        relays.append(asyncio.current_task())
        other = await asyncio.open_unix_connection(postgres.home / ".s.PGSQL.5432")
        await asyncio.gather(copy(reader, other[1]), copy(other[0], writer))

    first = postgres.home / "relay"
    first.mkdir()
    listener = await asyncio.start_unix_server(relay, first / ".s.PGSQL.5432")
    store = PostgresStore(postgres.new_database().replace("host=", f"host={first},"))
    await asyncio.gather(*(store.read([b"a"]) for _ in range(4)))
    assert len(relays) == 4
    is_silent = True
    listener.close()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(store.read([b"a"]), 0.1)
    assert (await asyncio.wait_for(store.read([b"a"]), 60)).entries == {}
    await store.close()
    await asyncio.gather(*relays)


@pytest.mark.medium
async def test_a_paused_pooler_is_asked_again_if_no_other_host_is_suitable(
    postgres: Postgres,
) -> None:
    relays = []

    async def copy(reader, writer) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                is_paused = len(relays) == 1 and b"SELECT" in data
                if not is_paused:
                    writer.write(data)

    async def relay(reader, writer) -> None:
        relays.append(asyncio.current_task())
        other = await asyncio.open_unix_connection(postgres.home / ".s.PGSQL.5432")
        await asyncio.gather(copy(reader, other[1]), copy(other[0], writer))

    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        async with await asyncio.start_unix_server(relay, f"{home}/.s.PGSQL.5432"):
            hosts = f"{home},{home}/absent"
            store = PostgresStore(postgres.new_database().replace(str(postgres.home), hosts))
            assert (await store.read([b"a"])).entries == {}
            await store.close()
            await asyncio.gather(*relays)


@asynccontextmanager
async def outdated_pooler(postgres: Postgres, *, was_standby: bool) -> AsyncIterator[str]:
    """Yield a host whose logins are those of an earlier time, like PgBouncer's.

    Its database was a standby and is the primary, or was the primary and is gone.
    """
    relays = []

    def status(value: bytes) -> bytes:
        body = b"in_hot_standby\0%b\0" % value
        return b"S" + (len(body) + 4).to_bytes(4) + body

    async def copy(reader, writer) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)

    async def relay(reader, writer) -> None:
        relays.append(asyncio.current_task())
        server, to_server = await asyncio.open_unix_connection(postgres.home / ".s.PGSQL.5432")
        to_server.write(await reader.read(65536))
        login = await server.readuntil(b"Z\0\0\0\5I")
        assert status(b"off") in login
        if was_standby:
            writer.write(login.replace(status(b"off"), status(b"on")))
            await asyncio.gather(copy(reader, to_server), copy(server, writer))
        else:
            with closing(writer), closing(to_server):
                writer.write(login)
                await reader.read()

    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        async with await asyncio.start_unix_server(relay, f"{home}/.s.PGSQL.5432"):
            yield home
            await asyncio.gather(*relays)


@pytest.mark.medium
@pytest.mark.parametrize("hosts", ["{old},{new}", "{new}&target_session_attrs=primary"])
async def test_a_promoted_standby_is_found_behind_poolers(postgres: Postgres, hosts: str) -> None:
    async with (
        outdated_pooler(postgres, was_standby=False) as old,
        outdated_pooler(postgres, was_standby=True) as new,
    ):
        url = postgres.new_database().replace(str(postgres.home), hosts.format(old=old, new=new))
        store = PostgresStore(url)
        await asyncio.wait_for(store.transact(list(ENTRIES), lambda _: ENTRIES), 30)
        await store.close()
