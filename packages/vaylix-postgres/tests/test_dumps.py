"""Dumps, restores and the list of servers on PostgreSQL."""

import asyncio
import json
from contextlib import aclosing

import psycopg
import pytest

import vaylix_protocol as vtp
from support.released_engine import opened, released_store  # noqa: F401  # A fixture.
from vaylix_client import connect
from vaylix_postgres import PostgresStore, _pages
from vaylix_postgres._postgres import bulk
from vaylix_server import Settings, compose
from vaylix_server.interfaces import EngineUnavailableError
from vaylix_server.testing import serve_in_memory
from vaylix_storage import Entry, make_entry

pytestmark = pytest.mark.medium


def settings_for(url, **others):
    others.setdefault("replication_ack_timeout_ms", 20_000)
    return Settings(data_engine="postgres", data_engine_url=url, disable_auth=True, **others)


async def fields_of(client, command):
    return {name.decode(): value.decode() for name, value in (await client.ask(command)).pairs}


async def one_page(before=None):
    if before is not None:
        await before()
    yield {b"new": make_entry(b"1", 1, 0, 1)}


async def test_a_server_stays_ready_and_reads_while_its_writes_wait_for_a_restore(
    postgres, tmp_path
):
    url = postgres.new_database()
    async with (
        serve_in_memory(tmp_path, settings_for(url, replication_ack_timeout_ms=3000)) as server,
        opened(PostgresStore(url)) as other,
    ):
        client = await server.handshake()
        assert await client.ask(vtp.Set(b"old", b"1")) == vtp.Ok()

        async def meanwhile():
            refusal, read = await client.ask_all([vtp.Set(b"k", b"1"), vtp.Get(b"old")])
            assert (refusal.code, "a RESTORE or CLEAR" in refusal.message) == ("SRV-003", True)
            assert read == vtp.Value(b"1")
            assert (await fields_of(client, vtp.Health()))["ready"] == "true"

        await other.replace_all(one_page(meanwhile), 0)
        while await client.ask(vtp.Set(b"k", b"1")) != vtp.Ok():
            await asyncio.sleep(0.05)
        assert await client.ask(vtp.Exists(b"old")) == vtp.Bool(value=False)
        assert "no key can be written" not in server.output.getvalue()


async def test_a_restore_gives_up_behind_a_long_transaction_and_changes_nothing(
    postgres, monkeypatch
):
    monkeypatch.setattr(bulk, "LOCK_SECONDS", 0.05)
    url, old = postgres.new_database(), {b"old": Entry(b"1", 1, 0)}
    async with opened(PostgresStore(url)) as store:
        await store.transact([b"old"], lambda _: old)
        with psycopg.connect(url) as other:
            other.execute("DELETE FROM vaylix_entries WHERE false")
            with pytest.raises(EngineUnavailableError, match="in use by a long transaction"):
                await store.replace_all(one_page(), 0)
        assert (await store.read([b"old", b"new"])).entries == old


async def test_empty_pages_keep_the_transaction_of_a_restore_from_being_idle(postgres):
    since = "SELECT state_change FROM pg_stat_activity JOIN pg_locks USING (pid) WHERE objid > 0"

    async def pages():
        before = postgres.query(since)
        yield {}
        assert postgres.query(since) > before

    async with opened(PostgresStore(postgres.new_database())) as store:
        await store.replace_all(pages(), 0)


async def test_repeated_clears_do_not_put_the_revisions_ahead_of_the_clock(postgres):
    async with opened(PostgresStore(postgres.new_database())) as store:
        for _ in range(8):
            await store.replace_all(one_page(), 0)
        async with aclosing(store.snapshot()) as views:
            first = await anext(views)
    assert first.revisions[0] // 1024 - first.now_ms < 3000


async def test_the_pages_of_a_snapshot_are_bounded_in_keys_and_bytes(postgres):
    sizes = [0] * (_pages.PAGE_KEYS + 1) + [_pages.PAGE_BYTES // 3] * 5 + [_pages.PAGE_BYTES + 1, 0]
    entries = {b"%05d" % number: Entry(bytes(size), 1, 0) for number, size in enumerate(sizes)}
    async with opened(PostgresStore(postgres.new_database())) as store:
        await store.transact(list(entries), lambda _: entries)
        pages = [
            [len(each.value) for each in view.entries.values()] async for view in store.snapshot()
        ]
    assert [size for page in pages for size in page] == sizes
    assert max(map(len, pages)) == _pages.PAGE_KEYS
    assert all(len(page) == 1 or sum(page) <= _pages.PAGE_BYTES for page in pages)


async def test_a_download_that_is_given_up_ends_its_transaction(postgres, tmp_path):
    url = postgres.new_database()
    held = "SELECT FROM pg_stat_activity WHERE state = 'idle in transaction'"
    async with serve_in_memory(tmp_path, settings_for(url)) as server:
        client = await server.handshake()
        await client.ask_all([vtp.Set(b"%d" % number, bytes(200_000)) for number in range(40)])
        assert isinstance(await client.ask(vtp.DumpDownload(0)), vtp.Entries)
        while not postgres.query(held):
            await asyncio.sleep(0.02)
        client.close()
        while postgres.query(held):
            await asyncio.sleep(0.02)


async def test_the_redis_port_flushes_all_and_does_not_count_one_database(postgres, tmp_path):
    settings = settings_for(postgres.new_database(), listen="resp=127.0.0.1:0")
    async with serve_in_memory(tmp_path, settings) as server:
        reader, writer = server.open_stream("resp")
        writer.write(b"SET a 1\r\nFLUSHALL\r\nEXISTS a\r\nDBSIZE\r\n")
        *replies, refusal = [await reader.readline() for _ in range(4)]
        writer.close()
    assert replies == [b"+OK\r\n", b"+OK\r\n", b":0\r\n"]
    assert b"`vaylix-client count`" in refusal


async def test_old_tables_count_and_clear_and_name_the_upgrade_for_the_rest(
    postgres,
    released_store,  # noqa: F811
    tmp_path,
):
    async with opened(released_store(url := postgres.new_database())) as old:
        await old.transact([b"k"], lambda _: {b"k": Entry(b"1", 1, 0)})
    async with serve_in_memory(tmp_path, settings_for(url)) as server:
        client = await server.handshake()
        *counts, dump = await client.ask_all([vtp.Count(), vtp.Clear(), vtp.Count(), vtp.Backup()])
        assert counts == [vtp.CountReply(1), vtp.Ok(), vtp.CountReply(0)]
        assert "run `vaylix engine upgrade`" in dump.message
        while (
            "engine upgrade" not in (await fields_of(client, vtp.ShowCluster()))["servers_unknown"]
        ):
            await asyncio.sleep(0.02)


async def test_servers_list_each_other_and_forget_one_after_an_hour(postgres, tmp_path):
    url = postgres.new_database()
    async with opened(PostgresStore(url)) as store:
        for name in ("silent", "forgotten"):
            await store.report_server(name, json.dumps({"host": name, "is_ready": True}).encode())
    age = "CASE name WHEN 'silent' THEN 16000 ELSE 3600001 END"
    postgres.execute(f"UPDATE vaylix_servers SET seen_at_ms = seen_at_ms - {age}", url=url)
    async with (
        compose(settings_for(url, port=0, data_dir=tmp_path, node_id="own")) as server,
        await connect(f"vaylix://{server.address}") as client,
    ):
        while "server_count" not in (fields := await client.show_cluster()):
            await asyncio.sleep(0.02)
        assert (fields["server_count"], fields["server.silent.state"]) == ("2", "silent")
        assert (fields["server.own.state"], fields["server.own.address"]) == (
            "ready",
            server.address,
        )
    assert postgres.query("SELECT name FROM vaylix_servers", url) == [(b"silent",)]
