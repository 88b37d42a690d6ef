"""A database that refuses new connections still serves on those that are open."""

import asyncio
import secrets
from contextlib import aclosing, asynccontextmanager

import psycopg
import pytest

from support.released_engine import opened
from vaylix_postgres import PostgresStore, _pool
from vaylix_server.interfaces import EngineUnavailableError

pytestmark = pytest.mark.medium


@asynccontextmanager
async def occupied_store(postgres):
    """Yield a store whose role may have one connection, and the snapshot that uses it."""
    url, role = postgres.new_database(), f"limited_{secrets.token_hex(4)}"
    postgres.execute(
        f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 1",
        f"GRANT CREATE ON SCHEMA public TO {role}",
        url=url,
    )
    async with opened(PostgresStore(url.replace("user=vaylix", f"user={role}"))) as store:
        store.expect_timeout(60)
        await store.tend()
        async with aclosing(store.snapshot()) as views:
            await anext(views)
            yield store, views


async def test_calls_queue_for_the_only_connection(postgres):
    order = []

    async def read(name):
        for _ in range(20):
            await store.read([b"k"])
            order.append(name)

    async with occupied_store(postgres) as (store, views):
        calls = asyncio.gather(*map(read, "abc"))
        # The time for the refusals.
        assert not (await asyncio.wait([calls], timeout=0.3))[0]
        assert [view async for view in views] == []
        await calls
    assert set(order[:30]) == set("abc")


async def test_calls_keep_their_order_whichever_is_refused_first(postgres, monkeypatch):
    attempts, order = asyncio.Queue(), []

    async def refuse(*_):
        attempts.put_nowait(answer := asyncio.Event())
        await answer.wait()
        raise psycopg.OperationalError

    async def read(name):
        await store.read([b"k"])
        order.append(name)

    async with occupied_store(postgres) as (store, views):
        monkeypatch.setattr(_pool, "connect", refuse)
        calls = asyncio.gather(*map(read, "abc"))
        for answer in reversed([await attempts.get() for _ in "abc"]):
            answer.set()
        assert [view async for view in views] == []
        await calls
    assert order == list("abc")


async def test_a_call_that_waits_in_vain_states_the_refusal(postgres):
    async with occupied_store(postgres) as (store, _):
        store.expect_timeout(0.1)
        with pytest.raises(EngineUnavailableError, match="too many connections"):
            await store.read([b"k"])


async def test_calls_do_not_wait_for_each_other_while_no_connection_is_open(tmp_path):
    store = PostgresStore(f"host={tmp_path}")
    store.expect_timeout(3600)
    errors = await asyncio.gather(*(store.read([b"k"]) for _ in range(4)), return_exceptions=True)
    assert all("No such file" in str(error) for error in errors)
