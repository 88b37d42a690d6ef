"""READ PREFIX, WAIT and SCAN on prefixes through a server: order, bounds, rights and cost."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from support.line_protocol import LineClient, Lines, submitted
from support.released_engine import released_store  # noqa: F401  # A fixture.
from vaylix_postgres import PostgresStore
from vaylix_server import Settings
from vaylix_server.testing import serve_in_memory
from vaylix_server.wire_protocols import BoundedReadPrefix, ListPrefix
from vaylix_server.write.engine.prefixes import READS_MAX, TAGS_MAX
from vaylix_storage import Entry

pytestmark = pytest.mark.medium
ABSENT = vtp.Tag(0, 0)


@pytest.fixture
def url(postgres):
    return postgres.new_database()


@pytest.fixture
def serving(url, tmp_path):
    @asynccontextmanager
    async def serve(keys=(), kind=PostgresStore, plugins=(), **options):
        store = kind(url)
        await store.transact(keys, lambda _: dict.fromkeys(keys, Entry(b"v", 1, 0)))
        await store.close()
        settings = Settings(
            storage_backend="memory",
            data_engine="postgres",
            data_engine_url=url,
            **{"disable_auth": True, "replication_ack_timeout_ms": 20_000} | options,
        )
        async with serve_in_memory(tmp_path, settings, extra_plugins=plugins) as server:
            yield server

    return serve


class Calls:
    """Records the calls of a store's method, and holds their results back until `release`."""

    def __init__(self, monkeypatch, name):
        self.made, gate, method = asyncio.Queue(), asyncio.Event(), getattr(PostgresStore, name)
        self.release = gate.set

        async def call(store, *arguments):
            result = await method(store, *arguments)
            self.made.put_nowait(arguments)
            await gate.wait()
            return result

        monkeypatch.setattr(PostgresStore, name, call)


def wait_for(*prefixes, timeout_ms=vtp.WAIT_MS_MAX):
    return vtp.Wait(
        timeout_ms, tuple(vtp.Selector(each, ABSENT, is_prefix=True) for each in prefixes)
    )


async def test_pages_fit_the_frame_and_follow_the_writes_of_their_pipeline(serving):
    keys = [b"p/%04d" % number for number in range(3000)]
    async with serving(keys[1:]) as server:
        client = await server.handshake(vtp.ConnectionSettings(max_frame_bytes=65_536))
        commands = (vtp.Set(keys[0], b"v"), vtp.ReadPrefix(b"p/"))
        client.send_bytes(b"".join(client.connection.send_request(bytes(16), c) for c in commands))
        _, first = await client.receive(), await client.receive()
        last = await client.ask(vtp.ReadPrefix(b"p/", first.items[-1].key))
    assert (first.has_more, last.has_more, first.tag) == (True, False, last.tag)
    assert [item.key for item in first.items + last.items] == keys


async def test_equal_reads_share_a_query_but_none_that_began_before_them(serving, monkeypatch):
    reads = Calls(monkeypatch, "read_prefix")
    async with serving() as server:
        writer, *clients = [await server.handshake() for _ in range(READS_MAX + 11)]
        for client in clients[:READS_MAX]:
            client.send(vtp.ReadPrefix(b"p/"))
            await reads.made.get()
        await writer.ask(vtp.Set(b"p/a", b"v"))
        for client in clients[READS_MAX:]:
            client.send(vtp.ReadPrefix(b"p/"))
            await writer.ask(vtp.Get(b"other"))
        reads.release()
        assert [len((await each.receive()).items) for each in clients] == [0] * READS_MAX + [1] * 10
    assert reads.made.qsize() == 1


async def test_a_right_that_is_lost_during_the_query_withholds_the_page(serving, monkeypatch):
    reads = Calls(monkeypatch, "read_prefix")
    async with serving([b"p/a"], disable_auth=False) as server:
        admin = await server.login()
        for command in (
            vtp.CreateUser("ann", "Meadow-House-42"),
            vtp.CreateRole("reader"),
            vtp.GrantPermission(permission="read", pattern="p/*", role="reader"),
            vtp.GrantRole("reader", "ann"),
        ):
            assert await admin.ask(command) == vtp.Ok()
        client = await server.login("ann", "Meadow-House-42")
        client.send(vtp.ReadPrefix(b"p/"))
        await reads.made.get()
        await admin.ask(vtp.RevokeRole("reader", "ann"))
        reads.release()
        assert (await client.receive()).code == vtp.ErrorCode.PERMISSION_DENIED.code


async def test_prefixes_are_polled_in_bounded_queries_that_delay_no_key(serving, monkeypatch):
    polls = Calls(monkeypatch, "prefix_tags")
    async with serving([b"lock"]) as server:
        watcher, other = await server.handshake(), await server.handshake()
        watcher.send(wait_for(*(b"%d/" % number for number in range(TAGS_MAX + 1))))
        assert len((await polls.made.get())[0]) == TAGS_MAX
        assert await other.ask(vtp.Wait(0, (vtp.Selector(b"lock", ABSENT),))) == vtp.Changed((0,))
        await other.ask(vtp.Set(b"%d/a" % TAGS_MAX, b"v"))
        polls.release()
        assert await watcher.receive() == vtp.Changed((TAGS_MAX,))
        mixed = (vtp.Selector(b"lo", ABSENT), vtp.Selector(b"lo", ABSENT, is_prefix=True))
        assert await other.ask(vtp.Wait(0, mixed)) == vtp.Changed((1,))


async def test_a_scan_passes_over_a_prefix_that_is_too_large_for_a_tag(serving):
    few = {b"few/%d" % number for number in range(15)}
    many = [b"many/%d" % number for number in range(vtp.PREFIX_KEYS_MAX + 1)]
    async with serving([*few, *many]) as server:
        client = await server.handshake()
        first = await client.ask(vtp.Scan(0, "few/*"))
        last = await client.ask(vtp.Scan(first.cursor, "few/*"))
        assert (sorted(first.keys + last.keys), last.cursor) == (sorted(few), 0)
        assert "cannot be waited for" in (await client.ask(wait_for(b"many/"))).message
        assert (await client.ask(vtp.ReadPrefix(b"many/", count=1))).tag is None
        store = PostgresStore(server.settings.data_engine_url)
        assert await store.scan_prefix(b"many/", 0, 1) is None
        await store.close()


async def test_refusals_name_the_upgrade(serving, released_store):  # noqa: F811
    async with serving([b"p/a"], released_store) as server:
        client = await server.handshake()
        for command in (vtp.ReadPrefix(b"p/"), wait_for(b"p/")):
            assert "run `vaylix engine upgrade`" in (await client.ask(command)).message
        assert await client.ask(vtp.Scan(0, "p/*")) == vtp.ScanPage(0, (b"p/a",))


async def test_the_port_of_a_plugin_gets_bounded_pages_and_no_listing(serving):
    plugin = Lines()
    async with serving([b"p/a", b"p/b"], plugins=[plugin], listen="lines=127.0.0.1:0") as server:
        connection = LineClient(*server.open_stream("lines"))
        await connection.ask("GET p/a")
        page = await submitted(plugin.clients[0], BoundedReadPrefix(b"p/", bytes_max=1))
        assert ([item.key for item in page.items], page.has_more) == ([b"p/a"], True)
        listing = ListPrefix(
            b"p/", bytes_max=99, item_bytes=0, names_only=True, separator=b"", is_auxiliary=bool
        )
        assert (await submitted(plugin.clients[0], listing)).code == "SRV-016"
        connection.close()
