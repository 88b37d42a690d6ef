"""A server that is lost in the middle of a transfer loses its locks, and no other session does."""

from __future__ import annotations

import asyncio
import math
import re
import tempfile
from contextlib import asynccontextmanager, closing, suppress
from typing import TYPE_CHECKING

import psycopg
import pytest

import vaylix_protocol as vtp
from vaylix_postgres import PostgresStore
from vaylix_postgres._postgres import locks
from vaylix_server import Settings
from vaylix_server.interfaces import EngineUnavailableError
from vaylix_server.testing import serve_in_memory
from vaylix_server.write.engine import lifecycle, roster
from vaylix_storage import Entry

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from support.postgres import Postgres

pytestmark = pytest.mark.medium

KEY, LARGE = b"page", Entry(bytes(4_000_000), 1, 0)
BACKEND_ID = re.compile(rb"(?<=K\0\0\0\x0c).{4}", re.DOTALL)
WRITERS = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND backend_xid <> '0'"
FINISHED_MAINTENANCE = """
SELECT FROM pg_stat_activity AS writer JOIN pg_stat_activity AS other USING (datname)
WHERE datname = current_database() AND writer.backend_xid <> '0' AND other.pid <> writer.pid
    AND other.query ~ '^/[*] vaylix .* COMMIT' AND other.state = 'idle'
    AND other.query_start > writer.xact_start + '0.5s'"""


@asynccontextmanager
async def stalling_relay(
    postgres: Postgres, url: str, direction: str, *, is_pooler: bool = False
) -> AsyncIterator[tuple[str, asyncio.Event, asyncio.Event]]:
    """Yield a URL, the event that a large request or reply has stalled, and one that resumes it."""
    is_cut, is_resumed, relays = asyncio.Event(), asyncio.Event(), []

    async def copy(reader, writer, name: str) -> None:
        left = 100_000 if name == direction else math.inf
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                writer.write(BACKEND_ID.sub(b"\xff\0\0\1", data) if is_pooler else data)
                await writer.drain()
                left -= len(data)
                if left <= 0:
                    is_cut.set()
                    await is_resumed.wait()

    async def relay(reader, writer) -> None:
        relays.append(asyncio.current_task())
        other = await asyncio.open_unix_connection(postgres.home / ".s.PGSQL.5432")
        await asyncio.gather(copy(reader, other[1], "request"), copy(other[0], writer, "reply"))

    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        async with await asyncio.start_unix_server(relay, f"{home}/.s.PGSQL.5432"):
            try:
                yield url.replace(str(postgres.home), home), is_cut, is_resumed
            finally:
                is_resumed.set()
            await asyncio.gather(*relays)


@asynccontextmanager
async def lost_writer(
    postgres: Postgres, url: str, direction: str, timeout_seconds: float = 5
) -> AsyncIterator[None]:
    """Replace a large value through a relay that stops within the request or the reply."""
    first = PostgresStore(url)
    await first.transact([KEY], lambda _: {KEY: LARGE})
    await first.close()
    async with stalling_relay(postgres, url, direction) as (relayed, is_cut, _):
        store = PostgresStore(relayed)
        store.expect_timeout(timeout_seconds)
        call = asyncio.create_task(store.transact([KEY], lambda _: {KEY: LARGE}))
        await is_cut.wait()
        try:
            yield
        finally:
            call.cancel()
            await asyncio.gather(call, return_exceptions=True)


@asynccontextmanager
async def slow_writer(
    postgres: Postgres, url: str, directory: Path, timeout_ms: int, *, is_pooler: bool = False
) -> AsyncIterator[asyncio.Task]:
    """Stall a large write of a live server during the block, and require it to succeed then."""
    relay = stalling_relay(postgres, url, "request", is_pooler=is_pooler)
    async with relay as (relayed, is_cut, is_resumed):
        settings = Settings(
            data_engine="postgres",
            data_engine_url=relayed,
            disable_auth=True,
            replication_ack_timeout_ms=timeout_ms,
        )
        async with serve_in_memory(directory, settings) as server:
            client = await server.handshake()
            write = asyncio.create_task(client.ask(vtp.Set(KEY, bytes(250_000))))
            await is_cut.wait()
            try:
                yield write
            finally:
                is_resumed.set()
            assert await write == vtp.Ok()


@pytest.mark.parametrize(("direction", "seconds"), [("request", 5), ("reply", 5.5)])
async def test_a_write_that_waits_for_a_lost_server_succeeds_and_so_do_the_others(
    postgres: Postgres, tmp_path, monkeypatch, direction: str, seconds: float
) -> None:
    monkeypatch.setattr(locks, "STALLED_SECONDS_FOR_WRITE", 1)
    monkeypatch.setattr(locks, "STALLED_SECONDS_FOR_SWEEP", 3600)
    url = postgres.new_database()
    settings = Settings(
        data_engine="postgres",
        data_engine_url=url,
        disable_auth=True,
        replication_ack_timeout_ms=30_000,
    )
    async with (
        serve_in_memory(tmp_path, settings) as server,
        lost_writer(postgres, url, direction, seconds),
    ):
        clients = {key: await server.handshake() for key in (KEY, b"other")}
        writes = [client.ask(vtp.Set(key, b"new")) for key, client in clients.items()]
        assert await asyncio.gather(*writes) == [vtp.Ok(), vtp.Ok()]


async def test_a_raised_timeout_gives_a_slow_transfer_that_much_more_time(
    postgres: Postgres, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(locks, "STALLED_SECONDS_FOR_WRITE", 0)
    monkeypatch.setattr(locks, "STALLED_SECONDS_FOR_SWEEP", 0)
    url = postgres.new_database()
    other = PostgresStore(url + "&options=-clock_timeout%3D1")
    async with slow_writer(postgres, url, tmp_path, timeout_ms=120_000):
        with pytest.raises(EngineUnavailableError, match="lock timeout"):
            await other.transact([KEY], lambda _: {KEY: None})
        await other.tend()
    await other.close()


@pytest.mark.parametrize(
    ("is_pooler", "seconds"), [(False, 12), (True, 120)], ids=["direct", "behind a pooler"]
)
async def test_a_live_server_keeps_its_slow_transfer(
    postgres: Postgres, tmp_path, monkeypatch, is_pooler: bool, seconds: int
) -> None:
    monkeypatch.setattr(locks, "STALLED_SECONDS_FOR_WRITE", 0)
    monkeypatch.setattr(locks, "STALLED_SECONDS_FOR_SWEEP", 3600)
    monkeypatch.setattr(locks, "STALLED_SECONDS_IF_ALIVE", 3600)
    # The timeout extends no limit. Only the slow write starts a maintenance, after a quarter of it.
    monkeypatch.setattr(locks, "_USUAL_TIMEOUT_SECONDS", seconds)
    monkeypatch.setattr(lifecycle, "MAINTAIN_SECONDS", 3600)
    monkeypatch.setattr(lifecycle, "RETRY_SECONDS", 3600)
    monkeypatch.setattr(roster, "REPORT_SECONDS", 3600)
    url = postgres.new_database()
    other = PostgresStore(url + "&options=-clock_timeout%3D1")
    async with slow_writer(postgres, url, tmp_path, seconds * 1000, is_pooler=is_pooler) as write:
        # A pooler would hide the maintenance, so that transfer must survive without one.
        while not (is_pooler or postgres.query(FINISHED_MAINTENANCE, url)):
            assert not write.done()
            await asyncio.sleep(0.05)
        with pytest.raises(EngineUnavailableError, match="lock timeout"):
            await other.transact([KEY], lambda _: {KEY: None})
    await other.close()


async def test_the_sweep_ends_a_lost_server_but_no_slow_one_and_no_other_program(
    postgres: Postgres, monkeypatch
) -> None:
    url = postgres.new_database()
    store = PostgresStore(url)
    async with lost_writer(postgres, url, "request"):
        with psycopg.connect(url) as other:
            other.execute("INSERT INTO vaylix_entries VALUES (0, 'own', '', 1, 0)")
            with other.cursor().copy("COPY vaylix_entries FROM STDIN"):
                monkeypatch.setattr(locks, "STALLED_SECONDS_FOR_SWEEP", 3600)
                await store.tend()
                assert len(postgres.query(WRITERS, url)) == 2
                monkeypatch.setattr(locks, "STALLED_SECONDS_FOR_SWEEP", 0)
                while len(postgres.query(WRITERS, url)) == 2:
                    await store.tend()
    assert postgres.query("SELECT FROM vaylix_entries WHERE key = 'own'", url)
    await store.close()


async def test_a_configured_lock_timeout_still_ends_a_write(postgres: Postgres) -> None:
    url = postgres.new_database()
    store = PostgresStore(url + "&options=-clock_timeout%3D700")
    await store.transact([KEY], lambda _: {KEY: Entry(b"", 1, 0)})
    with psycopg.connect(url) as other:
        other.execute("SELECT FROM vaylix_entries FOR UPDATE")
        with pytest.raises(EngineUnavailableError, match="lock timeout"):
            await store.transact([KEY], lambda _: {KEY: None})
