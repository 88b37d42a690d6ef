"""WAIT with a data engine: polling with one bounded query, and at once after an own write."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_server.interfaces import EngineKeys, EngineUnavailableError, EngineView
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine, MemoryServer, WireClient, serve_in_memory
from vaylix_server.waits import engine_tags
from vaylix_storage import make_entry

WITH_ENGINE = Settings(data_engine="in-memory", data_engine_url="anywhere", disable_auth=True)
ABSENT = vtp.Tag(0, 0)


class Polled(MemoryEngine):
    """Records its reads, and can delay their answers or fail them."""

    stores_revisions = True

    def __init__(self) -> None:
        super().__init__()
        self.reads: list[EngineKeys] = []
        self.answers = asyncio.Event()
        self.answers.set()
        self.is_away = False

    async def read(self, keys: EngineKeys) -> EngineView:
        if self.is_away:
            raise EngineUnavailableError("it is away")
        view = await super().read(keys)
        self.reads.append(keys)
        await self.answers.wait()
        return view

    async def until_read(self, *keys: bytes) -> None:
        while not set(keys) <= {key for read in self.reads for key in read}:
            await asyncio.sleep(0.001)


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[tuple[Polled, MemoryServer]]:
    engine = Polled()
    async with serve_in_memory(directory, WITH_ENGINE, extra_plugins=[engine]) as server:
        yield engine, server


async def waiter(server: MemoryServer, *keys: bytes, tag: vtp.Tag = ABSENT) -> WireClient:
    client = await server.handshake()
    client.send(vtp.Wait(vtp.WAIT_MS_MAX, tuple(vtp.Selector(key, tag) for key in keys)))
    return client


@pytest.fixture
def without_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine_tags.EngineTags, "poll", lambda _: None)


@pytest.mark.usefixtures("without_polling")
async def test_a_write_through_the_same_server_wakes_without_a_poll(tmp_path: Path) -> None:
    async with serving(tmp_path) as (engine, server):
        client = await waiter(server, b"a", b"b", b"b")
        await engine.until_read(b"b")
        await (await server.handshake()).ask(vtp.Set(b"b", b"1"))
        assert await client.receive() == vtp.Changed((1, 2))


async def test_a_write_elsewhere_and_an_expiry_are_found_and_a_renewal_wakes_no_one(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path) as (engine, server):
        client = await waiter(server, b"a")
        await engine.until_read(b"a")
        engine.entries[b"a"] = make_entry(b"1", 1, 0, 7)
        assert await client.receive() == vtp.Changed((0,))

        client = await waiter(server, b"a", tag=vtp.Tag(7, 1))
        await (await server.handshake()).ask(vtp.Expire(b"a", 3600))
        client.send(vtp.Ping())
        assert await client.receive() == vtp.Changed(())

        engine.reads.clear()
        client = await waiter(server, b"a", tag=vtp.Tag(7, 1))
        await engine.until_read(b"a")
        engine.entries[b"a"] = make_entry(b"1", 1, 1, 7)
        assert await client.receive() == vtp.Changed((0,))
        assert await client.ask(vtp.Wait(1, (vtp.Selector(b"a", ABSENT),))) == vtp.Changed(())


@pytest.mark.usefixtures("without_polling")
async def test_no_answer_rests_on_a_query_that_began_too_early(tmp_path: Path) -> None:
    async with serving(tmp_path) as (engine, server):
        engine.answers.clear()
        early = await waiter(server, b"a")
        await engine.until_read(b"a")
        engine.entries[b"a"] = make_entry(b"1", 1, 0, 7)
        late = await waiter(server, b"a", tag=vtp.Tag(7, 1))
        for client in (early, late):
            client.send(vtp.Ping())
        await (await server.handshake()).ask(vtp.Ping())
        engine.answers.set()
        assert await early.receive() == vtp.Changed((0,))
        assert await late.receive() == vtp.Changed(())


async def test_waiters_share_bounded_queries_without_values_and_none_starves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine_tags, "SELECTORS_MAX", 4)
    keys = [b"%d" % number for number in range(9)]
    async with serving(tmp_path) as (engine, server):
        clients = [await waiter(server, key) for key in keys]
        await engine.until_read(*keys)
        engine.reads.clear()
        await engine.until_read(*keys)
        assert max(map(len, engine.reads)) == 4
        assert all(set(read.without_value) == set(read) for read in engine.reads)
        engine.entries.update(dict.fromkeys(keys, make_entry(b"1", 1, 0, 7)))
        assert [await client.receive() for client in clients] == [vtp.Changed((0,))] * 9


async def test_a_failure_of_the_engine_ends_a_wait(tmp_path: Path) -> None:
    async with serving(tmp_path) as (engine, server):
        client = await waiter(server, b"a")
        await engine.until_read(b"a")
        engine.is_away = True
        reply = await client.receive()
        assert reply.code == "SRV-003"
        assert "it is away" in reply.message


async def test_a_server_stops_while_a_query_of_a_wait_has_no_answer(tmp_path: Path) -> None:
    async with serving(tmp_path) as (engine, server):
        engine.answers.clear()
        client = await waiter(server, b"a")
        await engine.until_read(b"a")
    assert (await client.receive()).code == "SRV-037"
