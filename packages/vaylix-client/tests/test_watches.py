"""Watches against the toy server, at which they poll, in both clients and both pools."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing, closing, suppress
from datetime import timedelta

import pytest

from support.client_kinds import call, following, kinds, opened
from vaylix_client import ConnectError, InvalidCallError, NotSentError, connect
from vaylix_client._commands import watches as watch_steps
from vaylix_client._connection import leader_watch
from vaylix_client.blocking import _watch as blocking_watch
from vaylix_client.errors import (
    PermissionDeniedError,
    QuotaExceededError,
    UnsupportedCommandError,
    WatchTimeoutError,
)
from vaylix_client.testing import Fault, ToyServer, _ToySession
from vaylix_protocol import (
    SELECTORS_MAX,
    Entries,
    ErrorCode,
    Health,
    MSet,
    Read,
    Set,
    Wait,
    error_reply,
)


@pytest.fixture(autouse=True)
def _long_polls(monkeypatch):
    # So that a test cannot pass by the next poll.
    monkeypatch.setattr(watch_steps, "_POLL_SECONDS", 600)


async def waiting(server, count=1):
    """Return once the server holds WAITs for that many selectors."""
    while count != sum(len(s._waiting[1].selectors) for s in server.sessions if s._waiting):
        await server.arrival(len(server.received) + 1)


async def sessions(server, count):
    while len(server.sessions) != count:
        await asyncio.sleep(0.005)


def put(server, key, value):
    server.store.apply(Set(key, value))
    server.wake()


@kinds
async def test_a_watch_gives_the_state_now_and_after_a_write_a_delete_and_an_expiry(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        watch = client.watch("k")
        assert (await following(watch)).value is None
        for change, expected in [
            (lambda: call(client.set, "k", "1"), b"1"),
            (lambda: call(client.delete, "k"), None),
            (lambda: call(lambda: client.set("k", "2", ex=5)), b"2"),
        ]:
            state = following(watch)
            await waiting(server)
            await change()
            assert (await state).value == expected
        state = following(watch)
        await waiting(server)
        await call(client.expire, "k", 9)
        await call(client.set, "other", "1")
        server.advance(9)
        assert (await state).value is None
        assert server.received.count(Read((b"k",))) == 5, "one read for each state"


@kinds
async def test_a_slow_reader_of_a_prefix_gets_the_latest_state(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.mset, {"c/b": "1", "c/a": "2", "d": "3"})
        watch = client.watch_prefix("c/")
        assert [item.key for item in await following(watch)] == ["c/a", "c/b"]
        await call(client.set, "c/c", "1")
        await call(client.delete, "c/a")
        assert [item.key for item in await following(watch)] == ["c/b", "c/c"]
        await call(client.delete, "c/b")
        assert [item.key for item in await following(watch)] == ["c/c"]


@kinds
async def test_a_prefix_that_grows_too_large_ends_its_watch_and_names_the_paged_method(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        watch = client.watch_prefix("c/")
        assert await following(watch) == []
        server.store.apply(MSet(tuple((b"c/%d" % n, b"") for n in range(10_001))))
        with pytest.raises(QuotaExceededError, match="read_prefix_page"):
            await following(watch)


@kinds
async def test_a_watch_survives_a_restart_and_a_lost_leader(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        watch = client.watch("k")
        await following(watch)
        state = following(watch)
        await waiting(server)
        await server.stop()
        put(server, b"k", b"1")
        server.replies[Wait] = error_reply(ErrorCode.NOT_LEADER)
        server.received.clear()
        await server.start()
        while sum(isinstance(each, Wait) for each in server.received) < 2:
            await server.arrival(len(server.received) + 1)
        server.replies.clear()
        assert (await state).value == b"1"


@pytest.mark.parametrize("kind", ["asyncio pool", "blocking pool"])
async def test_a_wait_outlasts_the_call_timeout(kind):
    async with ToyServer() as server, opened(kind, server.url, call_timeout_seconds=0.01) as pool:
        watch = pool.watch("k")
        await following(watch)
        state = following(watch)
        await waiting(server)
        await asyncio.sleep(0.05)
        put(server, b"k", b"1")
        assert (await state).value == b"1"
        assert [type(each) for each in server.received].count(Wait) == 1


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_watch_leaves_a_connection_that_hangs_even_without_a_call_timeout(
    kind, monkeypatch
):
    monkeypatch.setattr(watch_steps, "_POLL_SECONDS", 0.01)
    monkeypatch.setattr(watch_steps, "GRACE_SECONDS", 0.1)
    monkeypatch.setattr("vaylix_client.aio._WATCH_LATE_SECONDS", 0.01)
    async with ToyServer() as server, opened(kind, server.url, call_timeout_seconds=None) as client:
        # On a loaded machine the first login can take longer than those times.
        while True:
            with suppress(ConnectError):
                await following(watch := client.watch("k"))
                break
        for session in server.sessions:
            session.pause_reading()
        put(server, b"k", b"1")
        assert (await following(watch)).value == b"1"


@kinds
async def test_a_watch_moves_from_a_leader_that_hangs_to_the_next_one(kind, monkeypatch):
    def elect(leader, term):
        for node in old, new:
            role = b"leader" if node is leader else b"follower"
            fields = {
                b"role": role,
                b"current_term": term,
                b"leader_advertise_addr": b"127.0.0.1:%d" % leader.port,
                b"extensions": b"read,wait",
            }
            node.replies[Health] = Entries(tuple(fields.items()))

    assert watch_steps._POLL_SECONDS_IN_CLUSTER < leader_watch.UNANSWERED_SECONDS
    monkeypatch.setattr(leader_watch, "UNANSWERED_SECONDS", 0.05)
    monkeypatch.setattr(watch_steps, "GRACE_SECONDS", 600)
    async with ToyServer() as old, ToyServer() as new:
        elect(old, b"1")
        async with opened(kind, f"vaylix://127.0.0.1:{old.port},127.0.0.1:{new.port}") as client:
            watch = client.watch("k")
            await following(watch)
            old.faults[Wait] = Fault.HOLD
            elect(new, b"2")
            put(new, b"k", b"1")
            assert (await following(watch)).value == b"1"


@kinds
async def test_closing_ends_a_watch_that_waits_and_its_connection(kind):
    async with ToyServer() as server:
        async with opened(kind, server.url) as client:
            watch, suspended = client.watch("k"), client.watch("k")
            await following(watch)
            await following(suspended)
            state = following(watch)
            await waiting(server)
        for ended in state, following(suspended), following(client.watch("k")):
            with pytest.raises(NotSentError, match="closed"):
                await ended
        await server.departure()


@kinds
async def test_an_abandoned_watch_releases_its_connection(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.ping)
        watch = client.watch("k")
        await following(watch)
        assert len(server.sessions) == 2
        del watch
        await asyncio.sleep(0)
        gc.collect(0)
        await sessions(server, 1)


async def test_a_cancelled_loop_over_a_watch_releases_its_connection_and_tasks():
    async def follow():
        async for _ in client.watch("k"):
            pass

    async with ToyServer() as server, await connect(server.url) as client:
        before = asyncio.all_tasks()
        task = asyncio.create_task(follow())
        await waiting(server)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        del task
        await sessions(server, 1)
        await asyncio.gather(*(asyncio.all_tasks() - before), return_exceptions=True)


@pytest.mark.parametrize("kind", ["asyncio", "asyncio pool"])
async def test_a_step_that_is_cancelled_at_any_moment_loses_no_state(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        watch = client.watch("k")
        for turns in range(25):
            put(server, b"k", b"%d" % turns)
            step = following(watch)
            for _ in range(turns):
                await asyncio.sleep(0)
            state = await following(watch) if step.cancel() else step.result()
            assert state.value == b"%d" % turns
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(watch), 0.01)
        put(server, b"k", b"last")
        assert (await anext(watch)).value == b"last"


@kinds
async def test_timeouts_of_next_lose_no_state_and_repeat_no_request(kind):
    async def polled(watch):
        while True:
            with suppress(WatchTimeoutError):
                return await call(watch.next, timeout=0)

    async with ToyServer() as server, opened(kind, server.url) as client:
        watch = client.watch("k")
        assert (await polled(watch)).value is None
        for timeout in 0, 0.01, timedelta(milliseconds=1):
            with pytest.raises(TimeoutError, match="stays open"):
                await call(watch.next, timeout=timeout)
        await waiting(server)
        put(server, b"k", b"1")
        assert (await polled(watch)).value == b"1"
        assert [type(each) for each in server.received].count(Wait) == 1
        with pytest.raises(InvalidCallError, match="timeout"):
            await call(watch.next, timeout=-1)
        put(server, b"k", b"2")
        assert (await call(watch.next, timeout=10**12)).value == b"2"


async def missed_state(server, watch):
    """Let the value 1 arrive after a timeout, while nobody waits."""
    await following(watch)
    with pytest.raises(WatchTimeoutError):
        await call(watch.next, timeout=0)
    put(server, b"k", b"1")
    # No public call shows the arrival without taking the state.
    step = watch._step
    await (step if isinstance(step, asyncio.Task) else asyncio.to_thread(step.wakeup.get))


@kinds
@pytest.mark.parametrize("seconds", [0, None])
async def test_after_a_timeout_a_watch_returns_the_newest_state(kind, seconds, monkeypatch):
    monkeypatch.setattr(watch_steps, "REFRESH_SECONDS", (60, 60))
    async with ToyServer() as server, opened(kind, server.url) as client:
        await missed_state(server, watch := client.watch("k"))
        put(server, b"k", b"2")
        assert (await call(watch.next, timeout=seconds)).value == b"2"


@kinds
async def test_a_state_that_has_arrived_is_returned_once_though_the_server_hangs(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await missed_state(server, watch := client.watch("k"))
        server.faults[Read] = Fault.HOLD
        assert (await call(watch.next, timeout=0)).value == b"1"
        del server.faults[Read]
        server.release()
        state = following(watch)
        await waiting(server)
        put(server, b"k", b"2")
        assert (await state).value == b"2"


@kinds
async def test_timeout_and_close_do_not_wait_for_a_server_that_hangs(kind):
    async with ToyServer() as server, opened(kind, server.url, call_timeout_seconds=None) as client:
        server.faults[Read] = Fault.HOLD
        watch = client.watch("k")
        with pytest.raises(WatchTimeoutError):
            await call(watch.next, timeout=0.01)
        state = asyncio.ensure_future(call(watch.next))
        await call(watch.close)
        with pytest.raises(NotSentError, match="watch is closed"):
            await state


async def all_states(watch):
    if hasattr(watch, "__anext__"):
        return [state async for state in watch]
    return await call(list, watch)


@kinds
async def test_close_from_another_thread_ends_the_iteration_and_the_connection(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.ping)
        watch = client.watch("k")
        states = asyncio.create_task(all_states(watch))
        await waiting(server)
        await asyncio.to_thread(watch.close)
        assert len(await states) == 1
        assert not watch.is_connected
        await sessions(server, 1)
        assert await all_states(watch) == []


@kinds
async def test_a_watch_that_is_dropped_after_a_timeout_releases_its_connection(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.ping)
        watch = client.watch("k")
        await following(watch)
        with suppress(TimeoutError):
            await call(watch.next, timeout=0)
        await waiting(server)
        del watch
        await asyncio.sleep(0)
        gc.collect()
        await sessions(server, 1)


@pytest.mark.parametrize("closed", ["watch", "client", None])
async def test_a_blocking_watch_keeps_its_thread_until_it_is_closed_or_idle(monkeypatch, closed):
    monkeypatch.setattr(blocking_watch, "IDLE_SECONDS", 600 if closed else 0)
    async with ToyServer() as server, opened("blocking", server.url) as client:
        watch = client.watch("k")
        await following(watch)
        others, threads = set(threading.enumerate()), set()
        for number in range(20):
            state = following(watch)
            await waiting(server)
            threads |= {each for each in threading.enumerate() if each.name == "vaylix-watch"}
            put(server, b"k", b"%d" % number)
            assert (await state).value == b"%d" % number
        if closed:
            assert len(threads - others) == 1
            (watch if closed == "watch" else client).close()
        for thread in threads - others:
            await asyncio.to_thread(thread.join, 60)
            assert not thread.is_alive()


FORKS = """
import os, sys, threading
from vaylix_client import blocking
from vaylix_client.blocking import _watch

def threads_after_fork():
    if (pid := os.fork()) == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    return sum(each.name == "vaylix-watch" for each in threading.enumerate())

_watch.IDLE_SECONDS, _watch._FORK_SECONDS_MAX = 600, 60
with blocking.connect(sys.argv[1]) as client, client.watch("k") as watch:
    watch.next()
    for thread in set(threading.enumerate()) - {threading.current_thread()}:
        thread.join()
    client.set("k", "u")
    watch.next()
    print(threads_after_fork())
    client.set("k", "v")
    print(watch.next().value.decode())
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    print(threads_after_fork())
"""


@pytest.mark.medium
async def test_a_fork_ends_the_idle_thread_of_a_watch_only_if_no_other_thread_runs():
    async with ToyServer() as server:
        program = await asyncio.create_subprocess_exec(
            sys.executable, "-c", FORKS, server.url, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await program.communicate()
    assert output.split() == [b"0", b"v", b"1"]


@pytest.mark.parametrize("watched", [(), (b"k",)], ids=["alone", "beside a watch"])
async def test_a_cancelled_waiter_of_a_lock_withdraws_its_selector_immediately(watched):
    async with ToyServer() as server, await connect(server.url) as client:
        watches = [client.watch(name) for name in watched]
        for watch in watches:
            await watch.next()
        states = [following(watch) for watch in watches]
        async with await connect(server.url) as holder, holder.lock("lock"):
            waiter = asyncio.create_task(client.lock("lock", wait=600).acquire())
            await waiting(server, len(watched) + 1)
            waiter.cancel()
            async with asyncio.timeout(5):
                await waiting(server, len(watched))
        put(server, b"k", b"v")
        assert [(await state).value for state in states] == [b"v"] * len(watched)


async def test_a_watch_is_an_asynchronous_generator_and_a_context_manager():
    async with ToyServer() as server, await connect(server.url) as client:
        watches = [client.watch("k") for _ in range(3)]
        async with aclosing(watches[0]), watches[1]:
            for watch in watches:
                assert isinstance(watch, AsyncGenerator)
                assert (await watch.asend(None)).key == "k"
        with pytest.raises(KeyError):
            await watches[2].athrow(KeyError())
        assert [await anext(watch, "end") for watch in watches] == ["end"] * 3
        await sessions(server, 1)


async def test_a_blocking_watch_is_a_generator_and_a_context_manager():
    def use(client):
        watches = [client.watch("k") for _ in range(3)]
        with closing(watches[0]), watches[1]:
            for watch in watches:
                assert isinstance(watch, Generator)
                assert watch.send(None).key == "k"
        with pytest.raises(KeyError):
            watches[2].throw(KeyError())
        assert [next(watch, "end") for watch in watches] == ["end"] * 3
        return watches

    async with ToyServer() as server, opened("blocking", server.url) as client:
        watches = await call(use, client)
        await sessions(server, 1)
        assert not any(watch.is_connected for watch in watches)


@kinds
async def test_two_callers_of_one_watch_get_different_states(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        watch = client.watch("k")
        states = [following(watch), following(watch)]
        await waiting(server)
        put(server, b"k", b"1")
        assert {item.value for item in await asyncio.gather(*states)} == {None, b"1"}


@kinds
async def test_a_watch_is_not_connected_while_its_server_is_down_or_cannot_serve_it(kind):
    async def until_connected(expected):
        while watch.is_connected is not expected:
            await asyncio.sleep(0.005)

    async with ToyServer() as server, opened(kind, server.url) as client:
        watch = client.watch("k")
        assert not watch.is_connected
        await following(watch)
        assert watch.is_connected
        state = following(watch)
        await waiting(server)
        await server.stop()
        await until_connected(False)
        server.replies[Wait] = error_reply(ErrorCode.RATE_LIMITED)
        server.received.clear()
        await server.start()
        while not any(isinstance(each, Wait) for each in server.received):
            await server.arrival(len(server.received) + 1)
        assert not watch.is_connected
        server.replies.clear()
        await until_connected(True)
        put(server, b"k", b"1")
        assert (await state).value == b"1"


async def test_watches_of_one_connection_back_off_together(monkeypatch):
    monkeypatch.setattr("vaylix_client._connection.steps.backoff_seconds", lambda *_: 0)
    monkeypatch.setattr("vaylix_client._aio.watch_connections.backoff_seconds", lambda *_: 600)
    async with ToyServer() as server:
        async with await connect(server.url) as client:
            watches = [client.watch(f"k{n}") for n in range(20)]
            await asyncio.gather(*map(following, watches))
            server.replies[Wait] = error_reply(ErrorCode.RATE_LIMITED)
            states = [following(watch) for watch in watches]
            for _ in range(50):
                await client.ping()
            assert [type(each) for each in server.received].count(Wait) in {1, 2}
        for state in states:
            with pytest.raises(NotSentError, match="client is closed"):
                await state


@pytest.mark.parametrize("kind", ["asyncio pool", "blocking pool"])
async def test_the_first_state_is_not_waited_for_without_a_server(kind):
    async with ToyServer() as server:
        await server.stop()
        async with opened(kind, server.url) as pool:
            with pytest.raises(ConnectError):
                await following(pool.watch("k"))


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_watches_use_the_login_of_auth(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        earlier = client.watch("k")
        await following(earlier)
        state = following(earlier)
        await waiting(server)
        server.credentials = ("ann", "secret")
        await call(client.auth, "ann", "secret")
        server.disconnect()
        put(server, b"k", b"1")
        assert (await state).value == (await following(client.watch("k"))).value == b"1"


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["asyncio", "asyncio pool"])
@pytest.mark.parametrize(("count", "connections"), [(SELECTORS_MAX, 1), (SELECTORS_MAX + 1, 2)])
async def test_256_watches_share_a_connection(kind, count, connections):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await client.ping()
        watches = [client.watch(f"k{n}") for n in range(count)]
        await asyncio.gather(*map(following, watches))
        states = [following(watch) for watch in watches]
        await waiting(server, count)
        assert server.connection_count == 1 + connections
        await client.set("k7", "1")
        assert (await states[7]).key == "k7"
        assert sum(state.done() for state in states) == 1
        await client.mset({f"k{n}": "1" for n in range(count)})
        assert {item.value for item in await asyncio.gather(*states)} == {b"1"}


async def test_a_key_that_keeps_changing_does_not_hide_the_change_of_another():
    async def churn(key):
        async for _ in client.watch(key):
            await client.incr(key)

    async with ToyServer() as server, await connect(server.url) as client:
        tasks = [asyncio.create_task(churn(f"hot{n}")) for n in range(5)]
        watch = client.watch("k")
        await anext(watch)
        for value in range(20):
            state = following(watch)
            await client.set("k", str(value))
            assert (await state).value == b"%d" % value
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def test_a_refused_selector_ends_only_its_own_watch(monkeypatch):
    def names_secret(command):
        return isinstance(command, Wait) and any(s.name == b"secret" for s in command.selectors)

    answer, is_decided = _ToySession._answer, _ToySession._is_decided
    denied = error_reply(ErrorCode.PERMISSION_DENIED)
    monkeypatch.setattr(
        _ToySession, "_answer", lambda s, c: denied if names_secret(c) else answer(s, c)
    )
    monkeypatch.setattr(
        _ToySession, "_is_decided", lambda s, c: names_secret(c) or is_decided(s, c)
    )
    async with ToyServer() as server, await connect(server.url) as client:
        watches = [client.watch(key) for key in ("a", "secret", "b")]
        await asyncio.gather(*map(following, watches))
        a, secret, b = map(following, watches)
        with pytest.raises(PermissionDeniedError):
            await secret
        await waiting(server, 2)
        await client.mset({"a": "1", "b": "2"})
        assert [(await a).value, (await b).value] == [b"1", b"2"]


@kinds
async def test_follow_names_cause_and_remedy_at_a_server_without_a_history(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await following(watch := client.watch("k"))
        state = following(watch)
        with pytest.raises(UnsupportedCommandError, match=r"no history.*use `watch`"):
            await following(client.follow("k"))
        await call(client.set, "k", "1")
        assert (await state).value == b"1"


@kinds
async def test_bad_arguments_of_a_watch_are_refused_at_once(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        for after in 5, b"cursor", ("a", 1):
            with pytest.raises(TypeError, match="str for after"):
                client.follow_prefix("k", after=after)
        with pytest.raises(InvalidCallError, match="not a cursor"):
            client.follow("k", after="0")
        for name in b"\xff", "k" * 70_000:
            with pytest.raises(InvalidCallError) as of_read:
                await call(client.read_prefix, name)
            for method in client.watch, client.watch_prefix, client.follow, client.follow_prefix:
                with pytest.raises(InvalidCallError, match=of_read.value.code):
                    method(name)
