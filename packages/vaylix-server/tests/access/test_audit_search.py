"""SEARCH AUDIT reads the log in bounded pages, beside other requests."""

import asyncio
import shutil
import threading

import pytest

import vaylix_protocol as vtp
from vaylix_audit import search_records
from vaylix_server import Settings
from vaylix_server.testing import serve_in_memory


async def test_a_reply_has_at_most_1000_records_and_a_cursor_for_the_rest(tmp_path):
    async with serve_in_memory(tmp_path, Settings(audit_commands=True)) as server:
        await (await server.login()).ask_all([vtp.Ping()] * 1001)
    async with serve_in_memory(tmp_path) as server:
        client = await server.login()
        first = dict((await client.ask(vtp.SearchAudit("PING", count=2**64 - 1))).pairs)
        rest = vtp.SearchAudit("PING", cursor=first[b"cursor"].decode())
        second = dict((await client.ask(rest)).pairs)
    assert [sum(map(bytes.isdigit, page)) for page in (first, second)] == [1000, 1]
    assert second[b"cursor"] == b""


@pytest.mark.parametrize(
    ("fields", "message"),
    [({"cursor": "x"}, "the cursor is not from a search"), ({"count": 0}, "at least 1")],
)
async def test_a_bad_cursor_or_count_is_explained(tmp_path, fields, message):
    async with serve_in_memory(tmp_path) as server:
        reply = await (await server.login()).ask(vtp.SearchAudit(**fields))
    assert reply.code == vtp.ErrorCode.INVALID_ARGUMENTS.code
    assert message in reply.message


async def test_searches_queue_for_a_thread_while_other_requests_are_served(tmp_path, monkeypatch):
    loop, begun, may_end = asyncio.get_running_loop(), asyncio.Queue(), threading.Event()
    only_one = threading.Lock()

    def held_search(*arguments, **options):
        assert only_one.acquire(blocking=False)
        loop.call_soon_threadsafe(begun.put_nowait, None)
        assert may_end.wait(30)
        only_one.release()
        return search_records(*arguments, **options)

    monkeypatch.setattr("vaylix_server.commands.handlers.audit.search_records", held_search)
    async with serve_in_memory(tmp_path) as server:
        other, *clients = [await server.login() for _ in range(3)]
        searches = asyncio.gather(*(client.ask(vtp.SearchAudit()) for client in clients))
        await begun.get()
        assert await other.ask(vtp.Set(b"k", b"v")) == vtp.Ok()
        may_end.set()
        assert [type(reply) for reply in await searches] == [vtp.Entries] * 2


async def skipped_at_a_start(path, **settings):
    async with serve_in_memory(path, Settings(**settings)) as server:
        await server.login()
    async with serve_in_memory(path, Settings(**settings)) as server:
        page = await (await server.login()).ask(vtp.SearchAudit("a/key", is_key=True))
    return dict(page.pairs)[b"skipped"].decode().splitlines()


@pytest.mark.medium
async def test_a_search_names_the_events_that_a_kill_may_have_lost(tmp_path):
    async with serve_in_memory(tmp_path / "stopped"):
        shutil.copytree(
            tmp_path / "stopped", tmp_path / "killed", ignore=lambda *_: ["server.sock"]
        )
    assert await skipped_at_a_start(tmp_path / "stopped") == []
    assert await skipped_at_a_start(tmp_path / "killed") == [
        "the last events before record 1, if a crash or kill has lost any"
    ]


async def test_the_first_start_after_an_upgrade_records_no_change_of_the_audited_keys(tmp_path):
    await skipped_at_a_start(tmp_path, audit_keys="a/*")
    next(tmp_path.rglob("audit.log.run")).unlink()
    assert await skipped_at_a_start(tmp_path, audit_keys="a/*") == []


@pytest.mark.medium
async def test_a_search_names_each_restart_that_has_changed_the_audited_keys(tmp_path):
    for keys, count in ("a/*", 0), ("a/*", 0), (None, 1), ("a/*", 2):
        notes = await skipped_at_a_start(tmp_path, audit_keys=keys)
        assert ["--audit-keys lacked" in note for note in notes] == [True] * count
