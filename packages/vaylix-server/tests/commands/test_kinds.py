"""Hashes over VTP2: what may be stored, and what a client that knows only strings sees."""

from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from vaylix_protocol.hashes import KIND, encode_hash
from vaylix_server import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory

HASH = encode_hash({b"field": b"value"})
STORE = vtp.SetTyped(b"h", HASH, KIND)


@asynccontextmanager
async def with_hash(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        assert await client.ask(STORE) == vtp.Ok()
        yield client


async def test_only_a_well_formed_hash_is_stored(tmp_path):
    async with with_hash(tmp_path) as client:
        twice, nested = b"\x82" + 2 * HASH[1:], b"\x81\xc4\x00" + b"\x91" * 100_000
        malformed = (
            b"",
            b"\x80",
            b"text",
            HASH[:-1],
            HASH + b"\0",
            b"\x81\xa1f\xa1v",
            twice,
            nested,
        )
        writes = [vtp.SetTyped(b"k", value, KIND) for value in malformed]
        for write in writes + [vtp.SetTyped(b"k", HASH, kind) for kind in (0, 2, 8, 65_535)]:
            assert (await client.ask(write)).code == "ENG-021"
            assert (await client.ask(vtp.Atomic((), (vtp.Set(b"k", b""), write)))).code == "ENG-021"
        assert await client.ask(vtp.Exists(b"k")) == vtp.Bool(False)


async def test_get_refuses_a_hash_of_any_size_and_returns_a_string_with_its_bytes(tmp_path):
    async with with_hash(tmp_path) as client:
        for value in (HASH, encode_hash({b"f": bytes(200_000)})):
            await client.ask(vtp.Set(b"h", value))
            assert await client.ask(vtp.Get(b"h")) == vtp.Value(value)
            await client.ask(vtp.SetTyped(b"h", value, KIND))
            assert (await client.ask(vtp.Get(b"h"))).code == "ENG-020"


@pytest.mark.parametrize("has_engine", [False, True])
async def test_only_an_export_without_kinds_is_refused_a_hash(tmp_path, has_engine):
    engine = {"data_engine": "in-memory", "data_engine_url": "anywhere"} if has_engine else {}
    settings = Settings(disable_auth=True, **engine)
    highest, kinds = vtp.Capabilities.HIGHEST_LIMITS, vtp.Capabilities.KINDS
    async with serve_in_memory(tmp_path, settings, extra_plugins=[MemoryEngine()]) as server:
        for offered in (highest, highest | kinds, vtp.Capabilities.NONE):
            hello = vtp.ConnectionSettings(capabilities=vtp.Capabilities.ALL | offered)
            client, read = await server.handshake(hello), vtp.Read((b"s", b"h"))
            assert await client.ask(STORE) == await client.ask(vtp.Set(b"s", b"1")) == vtp.Ok()
            assert len((await client.ask(read)).items) == 2
            await client.ask(vtp.Scan(0, "*", 10))
            assert len((await client.ask(vtp.Read((b"s", b"gone")))).items) == 2
            reply = await client.ask(read)
            if offered == highest:
                assert reply.code == "ENG-020"
                assert reply.message.startswith("key 'h' holds a hash, which the export")
            else:
                assert len(reply.items) == 2


async def test_the_item_of_a_hash_has_no_value_and_can_be_watched(tmp_path):
    async with with_hash(tmp_path) as client:
        (item,) = (await client.ask(vtp.Read((b"h",)))).items
        assert (item.value, item.kind) == (None, 0)
        conflict = await client.ask(vtp.Atomic((vtp.ValueGuard(b"h", HASH),), (vtp.Del((b"h",)),)))
        assert conflict.items == (item,)
        wait = vtp.Wait(1, (vtp.Selector(b"h", item.tag),))
        assert await client.ask(wait) == vtp.Changed(())
        await client.ask(vtp.Set(b"h", b"text"))
        assert await client.ask(wait) == vtp.Changed((0,))


async def test_pages_leave_hashes_out_and_reach_each_string(tmp_path):
    async with with_hash(tmp_path) as client:
        await client.ask(vtp.MSet(((b"a", b"1"), (b"z", b"2"))))
        for count, expected in ((1, [b"1", None, b"2"]), (2, [b"1", b"2"]), (3, [b"1", b"2"])):
            pages = [await client.ask(vtp.ReadPrefix(b"", None, count))]
            while pages[-1].has_more:
                pages.append(await client.ask(vtp.ReadPrefix(b"", pages[-1].items[-1].key, count)))
            assert [item.value for page in pages for item in page.items] == expected


async def test_a_restart_keeps_the_kinds_of_snapshot_and_log(tmp_path):
    async with with_hash(tmp_path) as client:
        for command in (vtp.Save(), vtp.SetTyped(b"later", HASH, KIND)):
            assert await client.ask(command) == vtp.Ok()
    async with serve_in_memory(tmp_path) as server:
        replies = await (await server.login()).ask_all([vtp.Get(b"h"), vtp.Get(b"later")])
        assert [reply.code for reply in replies] == ["ENG-020"] * 2


async def test_a_data_engine_without_kinds_refuses_hashes(tmp_path):
    class EarlierEngine(MemoryEngine):
        stores_revisions = True

    settings = Settings(data_engine="in-memory", data_engine_url="x")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[EarlierEngine()]) as server:
        replies = await (await server.login()).ask_all([STORE, vtp.Atomic((), (STORE,))])
        assert all(reply.code == "SRV-016" and "hashes" in reply.message for reply in replies)


async def test_the_memory_limit_admits_a_smaller_hash_only_in_place_of_the_stored_one(tmp_path):
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        guards = (vtp.RevisionGuard(b"h", (await client.ask(vtp.Atomic((), (STORE,)))).revision),)
        smaller = vtp.SetTyped(b"h", encode_hash({b"f": b""}), KIND)
        server.server.services.memory.is_full = True
        for refused in (
            vtp.Atomic((), (smaller,)),
            vtp.Atomic(guards, (vtp.Rename(b"h", b"copy"), smaller)),
        ):
            assert "memory limit" in (await client.ask(refused)).message
        replies = [await client.ask(vtp.Atomic(guards, (smaller,))) for _ in range(2)]
        assert [reply.succeeded for reply in replies] == [True, False]
