"""READ PREFIX: pages, rights, and the index that its first use builds."""

from __future__ import annotations

import asyncio

import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from vaylix_server.settings import Settings
from vaylix_server.testing import MemoryEngine, serve_in_memory
from vaylix_server.waits import index_builder
from vaylix_server.waits.prefix_reads import ROUND_KEYS
from vaylix_storage import make_entry

OPEN = Settings(disable_auth=True)
PASSWORD = "a long password 1"


def keys_of(page) -> list[bytes]:
    return [item.key for item in page.items]


def fill(server, count: int) -> None:
    keys = [b"other/%d" % number for number in range(count)]
    server.server.services.keyspace.set_all(keys, [b""] * count, 1)


async def test_a_page_shows_earlier_writes_of_its_connection_and_no_later_ones(tmp_path) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client, read = await server.handshake(), vtp.ReadPrefix(b"p/")
        sets = [vtp.Set(key, b"v") for key in (b"p/b", b"p", b"p0", b"p/a")]
        replies = await client.ask_all([*sets, read, vtp.Del((b"p/a",)), read, vtp.Clear(), read])
        assert [keys_of(page) for page in replies[4::2]] == [[b"p/a", b"p/b"], [b"p/b"], []]
        # On the fast path, with an index.
        assert await client.ask_all(sets) == [vtp.Ok()] * 4
        first = await client.ask(vtp.ReadPrefix(b"p/", None, 1))
        second = await client.ask(vtp.ReadPrefix(b"p/", b"p/a", 1))
        assert (keys_of(first), first.has_more) == ([b"p/a"], True)
        assert (keys_of(second), second.has_more) == ([b"p/b"], False)
        assert first.tag == second.tag == vtp.Tag(first.items[0].revision, 2)


@pytest.mark.parametrize("before", [[], [vtp.Set(b"k", b"v")]], ids=["at once", "behind a write"])
async def test_pages_fit_the_frame_unless_a_single_item_does_not(tmp_path, before) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        keys = [b"p/%03d" % number for number in range(200)]
        writer = await server.handshake()
        await writer.ask(vtp.MSet((*((key, b"v" * 100) for key in keys), (b"q", b"v" * 5000))))
        client = await server.handshake(vtp.ConnectionSettings(max_frame_bytes=4096))
        found, has_more = [], True
        while has_more:
            read = vtp.ReadPrefix(b"p/", found[-1] if found else None)
            page = (await client.ask_all([*before, read]))[-1]
            assert len(page.items) > 25 or not page.has_more
            found, has_more = found + keys_of(page), page.has_more
        assert found == keys
        assert (await client.ask_all([*before, vtp.ReadPrefix(b"q")]))[-1].code == "SRV-013"


async def test_others_are_served_while_the_index_is_built(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(index_builder, "SLICE_SECONDS", 0)
    async with serve_in_memory(tmp_path, OPEN) as server:
        reader, other = await server.handshake(), await server.handshake()
        services = server.server.services
        fill(server, 20_000)
        assert await other.ask(vtp.Set(b"p/a", b"v")) == vtp.Ok()
        assert services.keyspace.table.index is None
        reader.send(vtp.ReadPrefix(b"p/"))
        reader.send(vtp.Ping())
        while services.keyspace.table.index is None:
            await asyncio.sleep(0)
        assert await other.ask(vtp.Get(b"p/a")) == vtp.Value(b"v")
        assert not services.index.is_ready
        assert keys_of(await reader.receive()) == [b"p/a"]
        assert await reader.receive() == vtp.Value(b"PONG")
        assert services.index.is_ready


@pytest.mark.parametrize(
    "command",
    [vtp.ReadPrefix(b"dead/"), vtp.Wait(0, (vtp.Selector(b"dead/", vtp.Tag(0, 0), True),))],
    ids=["READ PREFIX", "WAIT"],
)
async def test_after_a_mass_expiry_only_its_prefix_waits_until_the_keys_are_freed(
    tmp_path, monkeypatch, command
) -> None:
    monkeypatch.setattr(index_builder, "SLICE_SECONDS", 0)
    settings = Settings(disable_auth=True, expiration_sweep_interval_seconds=3600)
    async with serve_in_memory(tmp_path, settings) as server:
        reader, other = await server.handshake(), await server.handshake()
        await other.ask(vtp.ReadPrefix(b"small/"))
        table, count = server.server.services.keyspace.table, 2 * index_builder.DEAD_KEYS_MAX
        for number in range(count):
            table.put(b"dead/%d" % number, make_entry(b"", 1, 1, 2))
        reader.send(command)
        assert (await other.ask(vtp.ReadPrefix(b"small/"))).items == ()
        assert table.entry_count > index_builder.DEAD_KEYS_MAX
        reply = await reader.receive()
        assert reply == vtp.Changed(()) or (reply.items, reply.tag) == ((), vtp.Tag(0, 0))
        assert table.entry_count <= index_builder.DEAD_KEYS_MAX


async def test_readers_of_a_large_prefix_alternate_with_other_clients(tmp_path) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        other, *readers = [await server.handshake() for _ in range(31)]
        fill(server, ROUND_KEYS)
        read, metrics = vtp.ReadPrefix(b"other/", None, 1), server.server.services.metrics
        page, before = await other.ask(read), metrics.fast_path_reads
        for reader in readers:
            reader.send(read)
        assert (await other.ask(vtp.ReadPrefix(b"small/"))).items == ()
        assert metrics.fast_path_reads - before < 10
        assert [(await reader.receive()).tag for reader in readers] == [page.tag] * 30


@pytest.mark.medium
async def test_every_node_serves_all_readers_of_a_large_prefix(tmp_path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader, follower, _ = await cluster.roles()
        await leader.client.ask_all([vtp.Set(b"p/%d" % each, b"") for each in range(ROUND_KEYS)])
        read = vtp.ReadPrefix(b"p/", None, 1)

        async def is_served() -> bool:
            return isinstance(await follower.ask(read), vtp.ItemPage)

        await until(is_served)
        readers = [await node.connect() for node in (leader, follower) for _ in range(5)]
        replies = await asyncio.gather(*(reader.ask_all([read] * 3) for reader in readers))
        assert {page.tag.count for pages in replies for page in pages} == {ROUND_KEYS}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("grant", "prefix", "is_allowed"),
    [
        ("*", b"", True),
        ("app/*", b"app/", True),
        ("app/*", b"app/*?", True),
        ("app/*", b"app", False),
        ("app/*", b"", False),
        ("app/", b"app/", False),
        ("app/*/x", b"app/", False),
        # The keys of this grant end with a star.
        ("app/**", b"app/", False),
        ("app/**", b"app/*", False),
    ],
)
async def test_a_grant_must_cover_every_key_of_the_prefix(
    tmp_path, grant, prefix, is_allowed
) -> None:
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        changes = [
            vtp.CreateUser("ann", PASSWORD),
            vtp.CreateRole("r"),
            vtp.GrantPermission("read", grant, "r"),
            vtp.GrantRole("r", "ann"),
        ]
        assert await client.ask_all(changes) == [vtp.Ok()] * 4
        assert await client.ask(vtp.Auth("ann", PASSWORD)) == vtp.Ok()
        wait = vtp.Wait(0, (vtp.Selector(prefix, vtp.Tag(0, 0), is_prefix=True),))
        page, changed = await client.ask_all([vtp.ReadPrefix(prefix), wait])
        assert server.server.services.index.is_ready is is_allowed
        if is_allowed:
            assert (page.items, changed) == ((), vtp.Changed(()))
        else:
            assert page == changed
            assert page.code == "SRV-017"
            assert "use a longer prefix" in page.message


async def test_a_prefix_is_limited_like_a_key_and_refused_in_a_transaction(tmp_path) -> None:
    async with serve_in_memory(tmp_path, OPEN) as server:
        client, longest = await server.handshake(), b"k" * OPEN.max_key_bytes
        assert (await client.ask(vtp.ReadPrefix(longest, longest))).items == ()
        assert (await client.ask(vtp.ReadPrefix(longest + b"k"))).code == "SRV-013"
        assert (await client.ask(vtp.ReadPrefix(b"", longest + b"k"))).code == "SRV-013"
        assert (await client.ask_all([vtp.Multi(), vtp.ReadPrefix(b"")]))[1].code == "SRV-016"


async def test_an_index_beyond_the_memory_limit_is_not_begun(tmp_path, monkeypatch) -> None:
    held = [10**8 - 1000]
    monkeypatch.setattr("vaylix_server.app.composition.resident_bytes", lambda: held[0])
    settings = Settings(disable_auth=True, max_memory_bytes=10**8)
    async with serve_in_memory(tmp_path, settings) as server:
        client = await server.handshake()
        fill(server, 70_000)
        wait = vtp.Wait(0, (vtp.Selector(b"p/", vtp.Tag(0, 0), is_prefix=True),))
        for refusal in await client.ask_all([vtp.ReadPrefix(b"p/"), wait]):
            assert refusal.code == "SRV-013"
            assert "--max-memory-bytes" in refusal.message
        assert server.server.services.keyspace.table.index is None
        held[0] = 0
        assert await client.ask(wait) == vtp.Changed(())


async def test_a_data_engine_refuses_prefixes_with_a_remedy(tmp_path) -> None:
    settings = Settings(disable_auth=True, data_engine="in-memory", data_engine_url="anywhere")
    async with serve_in_memory(tmp_path, settings, extra_plugins=[MemoryEngine()]) as server:
        refusal = await (await server.handshake()).ask(vtp.ReadPrefix(b"p/"))
        assert refusal.code == "SRV-016"
        assert "SCAN" in refusal.message
