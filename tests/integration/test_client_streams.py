"""`follow`, and the watches on the same stream, against real servers."""

from __future__ import annotations

import asyncio
import signal
import sys
from contextlib import suppress

import pytest

from support.client_kinds import call, commit, following, kinds, opened
from support.failover_clients import url_of
from support.local_cluster import LocalCluster, until
from vaylix_client import blocking, connect, errors
from vaylix_client._commands import watches
from vaylix_client._connection import feeds
from vaylix_protocol import SELECTORS_MAX, hashes
from vaylix_server.testing import ServerProcess

pytestmark = pytest.mark.medium
both = pytest.mark.parametrize("kind", ["asyncio", "blocking"])


def url_at(server):
    return "vaylix://{}:{}".format(*server.address)


@pytest.fixture(scope="module")
def shared_url(tmp_path_factory):
    with ServerProcess(tmp_path_factory.mktemp("streams") / "data", "--wal-sync=flush") as server:
        yield url_at(server)


@pytest.fixture
def url(shared_url):
    with blocking.connect(shared_url) as client:
        client.clear()
    return shared_url


def brief(update):
    return [(action, item.key, item.value) for action, item in update.changes]


async def numbers(watch, count):
    """Return the values of the next updates, each of which is one put."""
    updates = [await following(watch) for _ in range(count)]
    assert not any(update.is_reset for update in updates)
    return [int(item.value) for update in updates for _, item in update.changes]


@kinds
async def test_follow_delivers_each_change_in_order_and_by_transaction(kind, url):
    async with opened(kind, url) as client:
        await call(client.set, "a/old", "0")
        watch, of_key = client.follow_prefix("a/"), client.follow("a/x")
        first = await following(watch)
        assert (first.is_reset, brief(first)) == (True, [("put", "a/old", b"0")])
        assert (await following(of_key)).changes == []
        await call(client.mset, {"a/x": "", "b": "1", "a/y": "2"})
        await call(client.delete, "a/x")
        await call(client.expire, "a/y", 0.05)
        assert [brief(await following(watch)) for _ in range(4)] == [
            [("put", "a/x", b""), ("put", "a/y", b"2")],
            [("delete", "a/x", None)],
            [("renew", "a/y", None)],
            [("expire", "a/y", None)],
        ]
        assert [brief(await following(of_key)) for _ in range(2)] == [
            [("put", "a/x", b"")],
            [("delete", "a/x", None)],
        ]


@both
async def test_a_cursor_resumes_behind_its_update_or_leads_to_a_reset(kind, url):
    async with opened(kind, url) as client:
        cursor = (await following(client.follow("n"))).cursor
        for _ in range(3):
            await call(client.incr, "n")
        cursor = (await following(client.follow("n", after=cursor))).cursor
        assert await numbers(client.follow("n", after=cursor), 2) == [2, 3]
        foreign = "0" * 16 + cursor[16:]
        for lists, expected in (True, [("put", "n", b"3")]), (False, []):
            watch = client.follow_prefix("n", after=foreign, lists=lists)
            update = await following(watch)
            assert (update.is_reset, brief(update)) == (True, expected)
        await call(client.incr, "n")
        assert await numbers(watch, 1) == [4]
        await call(client.clear)
        assert (await following(watch)).is_reset


@kinds
async def test_timeouts_and_lost_connections_leave_no_gap_and_no_repeat(kind, url):
    async with opened(kind, url) as client, await connect(url) as writer:
        await following(watch := client.follow("n"))
        found = []
        for number in range(1, 61):
            await writer.incr("n")
            if number % 20 == 10:
                await call(client._watch_connections.close)
            with suppress(errors.WatchTimeoutError):
                found.append(int((await call(watch.next, 0)).changes[0].item.value))
        assert found + await numbers(watch, 60 - len(found)) == [*range(1, 61)]


async def test_a_wait_that_is_cancelled_at_any_moment_loses_no_update(url):
    async with await connect(url) as client, client.follow("n") as watch:
        await watch.next()
        for turns in range(25):
            write, step = asyncio.create_task(client.incr("n")), following(watch)
            for _ in range(turns * 4):
                await asyncio.sleep(0)
            update = await watch.next() if step.cancel() else step.result()
            assert int(update.changes[0].item.value) == await write


FORK = """
import os, sys
from vaylix_client import blocking, errors

with blocking.connect(sys.argv[1]) as client, client.follow("n") as watch:
    watch.next()
    for _ in range(4):
        client.incr("n")
    watch.next()
    pid = os.fork()
    if pid:
        os.waitpid(pid, 0)
    client.incr("n")
    print(*(int(watch.next().changes[0].item.value) for _ in range(5 if pid else 4)), flush=True)
    if not pid:
        os._exit(0)
"""


async def test_parent_and_child_of_a_fork_each_get_all_further_updates(url):
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-c", FORK, url, stdout=asyncio.subprocess.PIPE
    )
    assert (await program.communicate())[0].splitlines() == [b"2 3 4 5", b"2 3 4 5 6"]


async def test_a_follower_that_is_not_read_holds_little_and_delays_no_other(url, monkeypatch):
    monkeypatch.setattr(feeds, "UNREAD_BYTES_MAX", 10_000)
    async with await connect(url) as client:
        unread, other = client.follow("n"), client.follow("n")
        await asyncio.gather(unread.next(), other.next())
        for _ in range(200):
            assert [await client.incr("n")] == await numbers(other, 1)
        assert len(unread._follower._feed.updates) < 25
        assert await numbers(unread, 200) == [*range(1, 201)]


@both
async def test_large_values_that_were_replaced_say_so_and_hashes_are_as_in_a_read(kind, url):
    encoded = hashes.encode_hash({b"field": b"1"})
    async with opened(kind, url) as client, opened(kind, url, kinds=True) as typed:
        cursor = (await following(client.follow("k"))).cursor
        await call(client.set, "k", bytes(100_000))
        await call(typed.set_typed, "k", encoded, hashes.KIND)
        for each in client, typed:
            watch, expected = each.follow("k", after=cursor), await call(each.read, "k")
            ((action, item),) = (await following(watch)).changes
            assert (action, item.exists, item.has_value, item.kind) == ("put", True, False, 0)
            assert (await following(watch)).changes == [("put", expected)]
            assert await following(each.watch("k")) == expected
            assert await following(each.watch_prefix("k")) == [expected]
            assert expected.has_value is (each is typed)


@kinds
async def test_no_state_is_older_than_a_write_of_the_same_client(kind, url, monkeypatch):
    monkeypatch.setattr("vaylix_client._commands.followers._LAG_SECONDS_MAX", 600)
    async with opened(kind, url) as client:
        await following(watch := client.watch_prefix("k"))
        for number in range(50):
            await call(client.set, "k", "earlier")
            transaction = client.transaction()
            transaction.set("k", number)
            await commit(transaction)
            assert (await following(watch))[0].value == b"%d" % number


async def test_256_watches_share_one_stream_and_a_change_costs_no_request(url, monkeypatch):
    monkeypatch.setattr("vaylix_client._commands.followers._LAG_SECONDS_MAX", 600)
    async with await connect(url) as client, await connect(url) as writer:
        all_watches = [client.watch(f"k{n}") for n in range(SELECTORS_MAX)]
        await asyncio.gather(*map(following, all_watches))
        assert len(client._watch_connections._connections) == 1
        before = int((await writer.metrics())["vaylix.server.request.count"])
        for number in range(10):
            await writer.set(f"k{number}", "1")
            assert (await all_watches[number].next()).value == b"1"
        assert int((await writer.metrics())["vaylix.server.request.count"]) == before + 11


@both
async def test_a_follower_has_no_gap_and_no_repeat_across_a_failover(kind, tmp_path):
    async with LocalCluster(tmp_path) as cluster:
        leader, *_ = nodes = await cluster.roles()
        async with opened(kind, url_of([node.settings.port for node in nodes])) as client:
            await following(watch := client.follow("n"))
            for number in range(1, 41):
                await call(client.set, "n", number)
                if number == 20:
                    assert await numbers(watch, 10) == [*range(1, 11)]
                    await leader.stop()
                    await cluster.roles()
            assert await numbers(watch, 30) == [*range(11, 41)]


@pytest.mark.long
@both
async def test_a_silent_server_is_noticed_by_its_missing_beats(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(watches, "_POLL_SECONDS", 1.0)
    monkeypatch.setattr(watches, "GRACE_SECONDS", 1.0)

    async def is_disconnected():
        return not watch.is_connected

    with ServerProcess(tmp_path / "data") as server:
        async with opened(kind, url_at(server)) as client:
            await following(watch := client.follow("n"))
            update = following(watch)
            assert watch.is_connected
            server.signal(signal.SIGSTOP)
            try:
                await until(is_disconnected)
            finally:
                server.signal(signal.SIGCONT)
            await call(client.incr, "n")
            assert brief(await update) == [("put", "n", b"1")]


@pytest.mark.long
@both
async def test_watches_poll_without_a_history_and_stream_once_there_is_one(kind, tmp_path):
    with ServerProcess(tmp_path / "data", "--watch-history-bytes=0") as server:
        address, port = url_at(server), server.address[1]
        async with opened(f"{kind} pool", address) as pool:
            with pytest.raises(errors.UnsupportedCommandError, match="--watch-history-bytes 0"):
                await following(pool.follow("n"))
            watch = pool.watch_prefix("n")
            assert await following(watch) == []
            state = following(watch)
            await call(pool.set, "n", "1")
            assert len(await state) == 1
            state = following(watch)
            server.stop()
            with ServerProcess(tmp_path / "data", f"--port={port}"):
                async with await connect(address) as writer:
                    await following(pool.follow("n"))
                    for start in range(0, 10_250, 250):
                        await writer.mset({f"n{n}": "" for n in range(start, start + 250)})
                while len(await state) < 10_251:
                    state = following(watch)


@pytest.mark.long
@both
async def test_a_watch_outlasts_a_change_of_its_password_only_with_auth(
    kind, tmp_path, monkeypatch
):
    monkeypatch.setattr(watches, "_AUTH_SECONDS", 3)
    with ServerProcess(tmp_path / "data") as server:
        async with opened(kind, url_at(server)) as client:
            watch = client.watch("k")
            await following(watch)
            with pytest.raises(errors.WatchTimeoutError):
                await call(watch.next, 0.3)
            state = following(watch)
            await call(client.alter_user, "vaylix", "the second password 2")
            # The server ends the stream meanwhile.
            await asyncio.sleep(0.3)
            await call(client.auth, "vaylix", "the second password 2")
            await call(client.set, "k", "v")
            assert (await state).value == b"v"
            monkeypatch.setattr(watches, "_AUTH_SECONDS", 0)
            state = following(watch)
            await call(client.alter_user, "vaylix", "the third password 3")
            with pytest.raises(errors.AuthenticationError):
                await state


@pytest.mark.long
async def test_a_change_wakes_only_its_own_watch_at_a_server_without_a_history(tmp_path):
    with ServerProcess(tmp_path / "data", "--watch-history-bytes=0") as server:
        async with await connect(url_at(server)) as client:
            woken = set()

            async def watch(key):
                async for _ in client.watch(key):
                    woken.add(key)

            async def has_all():
                return len(woken) == 100

            async def requests():
                return int((await client.metrics())["vaylix.server.request.count"])

            tasks = [asyncio.create_task(watch(f"k{number}")) for number in range(100)]
            await until(has_all)
            before = await requests()
            for number in range(200):
                await client.set(f"k{number % 10}", str(number))
            # A SET, a READ and a WAIT for each change, with room for renewals.
            assert await requests() - before < 200 * 4
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
