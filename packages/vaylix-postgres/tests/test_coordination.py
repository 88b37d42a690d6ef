"""Locks and watches of the client, through two servers on one table."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from vaylix_client import connect
from vaylix_client.errors import ConflictError
from vaylix_server import Settings
from vaylix_server.app.server import compose

if TYPE_CHECKING:
    from support.postgres import Postgres


@asynccontextmanager
async def four_clients(postgres: Postgres, tmp_path: Path) -> AsyncIterator[list]:
    """Yield clients that alternate between two servers."""
    url = postgres.new_database()
    async with AsyncExitStack() as opened:
        addresses = []
        for name in ("one", "two"):
            settings = Settings(
                port=0,
                data_dir=tmp_path / name,
                storage_backend="memory",
                disable_auth=True,
                data_engine="postgres",
                data_engine_url=url,
                replication_ack_timeout_ms=20_000,
            )
            addresses.append((await opened.enter_async_context(compose(settings))).address)
        yield [
            await opened.enter_async_context(await connect(f"vaylix://{address}"))
            for address in addresses * 2
        ]


@pytest.mark.medium
async def test_a_contended_lock_has_one_holder_and_growing_tokens(
    postgres: Postgres, tmp_path: Path
) -> None:
    async with four_clients(postgres, tmp_path) as clients:
        tokens: list[int] = []
        rounds = 5

        async def contend(client) -> None:
            for _ in range(rounds):
                async with client.lock("job", ttl=60, wait=120) as lock:
                    tokens.append(lock.token)
                    count = int(await client.get("count") or 0)
                    async with client.transaction() as tx:
                        tx.check(lock)
                        tx.set("count", str(count + 1))

        async def follow() -> None:
            async with aclosing(clients[1].watch("count")) as items:
                async for item in items:
                    if item.value == b"%d" % (rounds * len(clients)):
                        return

        async with asyncio.timeout(120):
            await asyncio.gather(follow(), *map(contend, clients))
        assert all(earlier < later for earlier, later in pairwise(tokens))


async def test_a_token_outlasts_renewals_and_guards_nothing_once_another_holds_the_lock(
    postgres: Postgres, tmp_path: Path
) -> None:
    async with four_clients(postgres, tmp_path) as clients:
        one, two, *_ = clients
        await one.set("job", "held", ex=60)
        stale = await one.read("job")
        await two.expire("job", 3600)
        assert (await one.read("job")).revision == stale.revision
        await two.expire("job", 0)
        async with two.lock("job", ttl=60) as lock:
            assert lock.token > stale.revision
            with pytest.raises(ConflictError):  # noqa: PT012
                async with one.transaction() as tx:
                    tx.check(stale)
                    tx.set("result", "late")
        assert await two.get("result") is None


async def test_a_watch_outlasts_a_restart_of_the_database(
    postgres: Postgres, tmp_path: Path
) -> None:
    async with four_clients(postgres, tmp_path) as clients:
        one, two, *_ = clients
        async with aclosing(one.watch("flag")) as items:
            assert (await anext(items)).value is None
            following = asyncio.ensure_future(anext(items))
            await asyncio.to_thread(postgres.stop)
            try:
                while (await one.health())["status"] == "ready":
                    await asyncio.sleep(0.05)
            finally:
                await asyncio.to_thread(postgres.start)
            while (await two.health())["status"] != "ready":
                await asyncio.sleep(0.05)
            await two.set("flag", "on")
            assert (await following).value == b"on"
