"""Revisions with a data engine: served if its store declares them, refused with a remedy if not."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

import vaylix_protocol as vtp
from vaylix_server.interfaces import Change, EngineKeys, EngineView
from vaylix_server.settings import Settings
from vaylix_server.testing import (
    ENGINE_CHECKS,
    EngineUnderTest,
    MemoryEngine,
    WireClient,
    serve_in_memory,
)
from vaylix_storage import Entry, make_entry

WITH_ENGINE = Settings(data_engine="in-memory", data_engine_url="anywhere", disable_auth=True)
ABSENT = vtp.Tag(0, 0)


async def extensions(client: WireClient) -> set[bytes]:
    return set(dict((await client.ask(vtp.Health())).pairs)[b"extensions"].split(b","))


class Undeclared(MemoryEngine):
    """Written without revisions in mind: it gets plain lists, and entries of three fields."""

    async def transact(self, keys: Sequence[bytes], change: Change) -> None:
        assert type(keys) is list
        await super().transact(keys, change)
        assert all(type(entry) is Entry for entry in self.entries.values())


async def test_an_engine_without_revisions_refuses_only_what_needs_them(tmp_path: Path) -> None:
    engine = Undeclared()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.handshake()
        assert await client.ask(vtp.Set(b"a", b"1")) == vtp.Ok()
        assert await client.ask(vtp.Add(b"a", 2)) == vtp.Sum(3, None)
        for command in (
            vtp.Read((b"a",)),
            vtp.Atomic((), (vtp.Set(b"a", b"4"),)),
            vtp.Wait(0, (vtp.Selector(b"a", ABSENT),)),
        ):
            reply = await client.ask(command)
            assert reply.code == "SRV-016"
            assert "upgrade its plugin" in reply.message
        assert await extensions(client) & {b"read", b"wait", b"atomic", b"add"} == {b"add"}
    assert engine.entries == {b"a": Entry(b"3", 2, 0)}


@pytest.mark.parametrize("check", ENGINE_CHECKS)
async def test_an_engine_without_revisions_passes_the_checks(check) -> None:
    (engine,) = Undeclared().vaylix_data_engines()
    await check(EngineUnderTest(engine=engine, url="anywhere"))


@pytest.mark.parametrize("kind", [MemoryEngine, Undeclared])
async def test_every_engine_refuses_prefixes(tmp_path: Path, kind: type[MemoryEngine]) -> None:
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[kind()]) as server:
        client = await server.handshake()
        selectors = (vtp.Selector(b"a", ABSENT), vtp.Selector(b"p/", ABSENT, is_prefix=True))
        for command in (vtp.ReadPrefix(b"p/"), vtp.Wait(0, selectors)):
            reply = await client.ask(command)
            assert reply.code == "SRV-016"
            assert "--data-engine in-memory; " in reply.message
        listed = await extensions(client)
        assert b"read_prefix" not in listed
        assert ({b"read", b"wait", b"atomic"} <= listed) is (kind is MemoryEngine)


class Counting(MemoryEngine):
    stores_revisions = True
    asked: tuple[int, ...] = ()

    async def transact(self, keys: EngineKeys, change: Change) -> None:
        self.asked += (keys.revision_count,)
        await super().transact(keys, change)


async def test_a_batch_takes_another_revision_only_for_a_key_that_it_names_again(
    tmp_path: Path,
) -> None:
    engine = Counting()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        client = await server.handshake()
        await client.ask_all([vtp.Set(key, b"1") for key in (b"a", b"b", b"c")])
        await client.ask_all([vtp.Set(key, b"1") for key in (b"a", b"b", b"a")])
    assert engine.asked == (1, 2)


class Empty(MemoryEngine):
    stores_revisions = True

    async def transact(self, keys: EngineKeys, change: Change) -> None:
        await super().transact(keys, lambda view: change(replace(view, revisions=())))


async def test_a_store_that_declares_revisions_and_gives_none_writes_nothing(
    tmp_path: Path,
) -> None:
    engine = Empty()
    async with serve_in_memory(tmp_path, WITH_ENGINE, extra_plugins=[engine]) as server:
        reply = await (await server.handshake()).ask(vtp.Set(b"a", b"1"))
    assert (reply.code, engine.entries) == ("SRV-003", {})
    assert "declares stores_revisions" in reply.message


class PerKey(MemoryEngine):
    """Counts on from the entries that exist, so it starts again after a delete."""

    stores_revisions = True

    async def transact(self, keys: EngineKeys, change: Change) -> None:
        def counted(view: EngineView):
            first = max((entry.revision for entry in view.entries.values()), default=1) + 1
            return change(replace(view, revisions=range(first, first + keys.revision_count)))

        await super().transact(keys, counted)


class Renumbering(MemoryEngine):
    """Gives each entry that it writes a revision of its own choice."""

    stores_revisions = True

    async def transact(self, keys: EngineKeys, change: Change) -> None:
        def renumbered(view: EngineView):
            changes, (revision,) = change(view), self._new_revisions(1)
            return {
                key: entry and make_entry(entry.value, entry.version, entry.expires_at_ms, revision)
                for key, entry in changes.items()
            }

        await super().transact(keys, renumbered)


@pytest.mark.parametrize(
    ("faulty", "name", "finding"),
    [
        (PerKey, "check_revisions_follow_values", "no higher revision|does not grow"),
        (PerKey, "check_revisions_follow_commits", "order of commits"),
        (Renumbering, "check_revisions_follow_values", "changes the revision"),
        (Renumbering, "check_reported_revisions_are_stored", "not the reported"),
    ],
)
async def test_the_checks_find_wrong_revisions(
    faulty: type[MemoryEngine], name: str, finding: str
) -> None:
    (engine,) = faulty().vaylix_data_engines()
    (check,) = (each for each in ENGINE_CHECKS if each.__name__ == name)
    with pytest.raises(AssertionError, match=finding):
        await check(EngineUnderTest(engine=engine, url="anywhere"))
