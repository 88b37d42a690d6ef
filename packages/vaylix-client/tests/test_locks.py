"""Locks of both clients and both pools. Their clock moves only when a test moves it."""

from __future__ import annotations

import asyncio
import importlib
import itertools
import os
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from datetime import timedelta

import pytest

import vaylix_client
from vaylix_client import blocking, errors
from vaylix_client._aio import lock_keeper
from vaylix_client._base import logins
from vaylix_client._connection.search import DOUBTS_MAX
from vaylix_client._connection.steps import Pause
from vaylix_client._locks import lease, lock_clock, lock_queue, lock_steps
from vaylix_client.blocking import _lock as blocking_lock
from vaylix_client.blocking import _lock_keeper as blocking_keeper
from vaylix_client.testing import Fault, ToyServer, toy_server_thread
from vaylix_protocol import (
    Atomic,
    Auth,
    Del,
    Entries,
    ErrorCode,
    ExpireMs,
    Health,
    Set,
    Wait,
    error_reply,
    refusals,
)
from vaylix_protocol.consul_keys import ticket_of

OTHER = b"0" * 32 + b":other"


class Clock:
    seconds = 1000.0

    def __call__(self):
        return self.seconds


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(lock_clock, "now", clock)
    monkeypatch.setattr(lock_keeper, "_POLL_SECONDS_MAX", 0.002)
    monkeypatch.setattr(blocking_keeper, "_POLL_SECONDS", 0.002)
    monkeypatch.setattr(blocking_lock, "_POLL_SECONDS", 0.002)
    return clock


class Server(ToyServer):
    """Calls `before` with each ATOMIC, so that a test can set the fault of that one."""

    before = None

    def note(self, command):
        super().note(command)
        if isinstance(command, Atomic) and self.before is not None:
            self.before(command)

    def sent(self, kind):
        atomics = [each for each in self.received if isinstance(each, Atomic)]
        return [each for each in atomics if isinstance(each.commands[0], kind)]

    def count(self, kind):
        return sum(isinstance(each, kind) for each in self.received)

    def fail_once(self, kind, fault, then=None):
        def before(command):
            self.faults.pop(Atomic, None)
            if isinstance(command.commands[0], kind) and len(self.sent(kind)) == 1:
                self.faults[Atomic] = fault
            elif then is not None and self.sent(kind):
                then()

        self.before = before

    def put(self, value):
        self.store.apply(Del((b"job",)) if value is None else Set(b"job", value))
        self.wake()

    @property
    def has_waiter(self):
        return any(isinstance(each, Wait) for each in self.received)


class Driver:
    """One of the four, behind the interface of asyncio."""

    def __init__(self, kind, url, **options):
        self.is_blocking = kind.startswith("blocking")
        module = blocking if self.is_blocking else vaylix_client
        if kind.endswith("pool"):
            self.client = module.Pool(url, **{"size_max": 1, **options})
        else:
            self.client = module.Client(vaylix_client._base.settings.resolve(url, options))

    async def call(self, function, *arguments):
        if self.is_blocking:
            return await asyncio.to_thread(function, *arguments)
        return await function(*arguments)

    @asynccontextmanager
    async def block(self, manager):
        if not self.is_blocking:
            async with manager as entered:
                yield entered
            return
        entered = await asyncio.to_thread(manager.__enter__)
        try:
            yield entered
        except BaseException as error:
            await asyncio.to_thread(manager.__exit__, type(error), error, None)
            raise
        await asyncio.to_thread(manager.__exit__, None, None, None)

    def lock(self, **options):
        return self.block(self.client.lock("job", **options))

    async def token(self, **options):
        async with self.lock(**options) as lock:
            return lock.token


@pytest.fixture(params=["client", "pool", "blocking client", "blocking pool"])
def kind(request):
    return request.param


@asynccontextmanager
async def running(kind, **options):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))
    async with Server() as server:
        driver = Driver(kind, server.url, **options)
        try:
            yield server, driver
        finally:
            await driver.call(driver.client.close)


async def until(condition):
    while not condition():
        await asyncio.sleep(0.001)


async def queued(driver, coroutine):
    """Start a task, and return it when it has its place among the waiters for the lock."""

    def length():
        queue = driver.client._lock_keeper._queues._queues.get(b"job")
        return len(queue.front._queue if driver.is_blocking else queue.leases) if queue else 0

    before, task = length(), asyncio.create_task(coroutine)
    await until(lambda: length() > before)
    return task


async def renewed(lock, clock, seconds=5):
    """Let time pass, and the pauses between attempts, until a renewal is confirmed."""
    clock.seconds += seconds
    while (renew_at := lock._lease.renew_at) < clock.seconds + 4:
        assert not lock.lost.is_set()
        clock.seconds = max(clock.seconds, renew_at)
        await asyncio.sleep(0.001)


async def test_a_lock_is_an_expiring_key_whose_revision_is_the_token(kind, clock):
    async with running(kind) as (server, driver):
        async with driver.lock(value="host-1") as lock:
            item = await driver.call(driver.client.read, "job")
            assert re.fullmatch(rb"[0-9a-f]{32}:host-1", item.value)
            assert (item.revision, item.ttl, item.lock_value) == (lock.token, 15, b"host-1")
        assert not server.store.values
        assert await driver.token(ttl=timedelta(seconds=1.5)) > lock.token
        assert server.sent(Set)[-1].commands[0].expiration.amount == 1500
        clock.seconds += 60
        assert not lock.lost.is_set()


async def test_an_uncontended_lock_costs_two_requests_and_no_connection_or_thread(kind):
    async with running(kind) as (server, driver):
        await driver.token()
        threads = {each for each in threading.enumerate() if each.name == "vaylix-locks"}
        server.received.clear()
        for _ in range(5):
            await driver.token()
        assert list(map(type, server.received)) == [Atomic] * 10
        assert server.connection_count == 1
        assert {each for each in threading.enumerate() if each.name == "vaylix-locks"} <= threads


async def test_a_lock_is_renewed_after_a_third_of_its_ttl_and_keeps_its_token(kind, clock):
    async with running(kind) as (server, driver), driver.lock() as lock:
        for count in range(1, 5):
            server.advance(5)
            await renewed(lock, clock)
            assert len(server.sent(ExpireMs)) == count
        assert (server.store.revisions[b"job"], server.store.expiries[b"job"]) == (lock.token, 15)
        assert (server.connection_count, lock.lost.is_set()) == (2, False)


@pytest.mark.parametrize("kind", ["pool", "blocking pool"])
async def test_an_exhausted_pool_holds_up_no_renewal(kind, clock):
    async with (
        running(kind) as (_, driver),
        driver.lock() as lock,
        driver.block(driver.client.acquire()),
    ):
        await renewed(lock, clock)


@pytest.mark.parametrize("kind", ["client", "blocking client"])
async def test_a_transaction_that_hangs_holds_up_no_renewal(kind, clock):
    async def commit():
        async with driver.block(driver.client.transaction()) as tx:
            # With PING it needs MULTI, which has the connection to itself.
            tx.delete("k"), tx.ping()

    async with running(kind) as (server, driver), driver.lock() as lock:
        server.faults[Del] = Fault.HOLD
        committing = asyncio.create_task(commit())
        await until(lambda: isinstance(server.received[-1], Del))
        await renewed(lock, clock)
        server.release()
        await committing


@pytest.mark.parametrize("fault", [Fault.DROP, Fault.SWALLOW, Fault.HOLD])
async def test_a_renewal_without_an_answer_is_repeated_on_a_new_connection(
    kind, clock, fault, monkeypatch
):
    monkeypatch.setattr(lease, "_REPLY_SECONDS_MAX", 0.1)
    async with running(kind) as (server, driver), driver.lock() as lock:
        server.fail_once(ExpireMs, fault)
        renewing = asyncio.create_task(renewed(lock, clock))
        await until(lambda: server.sent(ExpireMs))
        monkeypatch.setattr(lease, "_REPLY_SECONDS_MAX", 10)
        await renewing
        assert server.connection_count >= 3


async def test_renewals_follow_the_leader(kind, clock):
    async with Server() as old, Server() as new:
        new.store = old.store
        driver = Driver(kind, f"{old.url},127.0.0.1:{new.port}")
        async with driver.lock() as lock:
            await renewed(lock, clock)
            old.replies[Atomic] = error_reply(ErrorCode.NOT_LEADER)
            old.replies[Health] = Entries(((b"role", b"follower"),))
            await renewed(lock, clock)
            assert new.sent(ExpireMs)
        assert not new.store.values
        await driver.call(driver.client.close)


async def test_a_silent_leader_gets_only_a_part_of_what_is_left_of_a_lock(kind, clock):
    async with Server() as old, Server() as new:
        new.store = old.store
        # Without the limit, the old leader would be waited for beyond the timeout of the test.
        driver = Driver(kind, f"{old.url},127.0.0.1:{new.port}", connect_timeout_seconds=10_000)
        async with driver.lock(ttl=1.5) as lock:
            old.faults[Auth] = Fault.HOLD
            # A dial that is too slow leaves its renewal to the application's connection to `old`.
            while not new.sent(ExpireMs):
                clock.seconds = max(clock.seconds, lock._lease.renew_at)
                await asyncio.sleep(0.001)
            assert not lock.lost.is_set()
        await driver.call(driver.client.close)


async def test_a_long_lock_whose_renewal_hangs_holds_up_no_short_one(kind, clock, monkeypatch):
    monkeypatch.setattr(lease, "_REPLY_SECONDS_MAX", 10_000)
    async with running(kind) as (server, driver), driver.lock(ttl=30_000):
        clock.seconds += 9_999.9
        async with driver.block(driver.client.lock("short", ttl=1)):
            server.fail_once(ExpireMs, Fault.HOLD)
            clock.seconds += 0.2
            await until(lambda: server.sent(ExpireMs))
            clock.seconds += 0.2
            await until(lambda: b"short" in {e.guards[0].key for e in server.sent(ExpireMs)})


async def test_a_lock_that_is_lost_while_connecting_is_not_prolonged(kind, clock):
    async with running(kind) as (server, driver):
        with pytest.raises(errors.LockLostError):  # noqa: PT012
            async with driver.lock(), driver.block(driver.client.lock("long", ttl=45)) as long:
                server.faults[Auth] = Fault.HOLD
                clock.seconds += 5
                await until(lambda: isinstance(server.received[-1], Auth))
                clock.seconds += 10
                server.faults.clear()
                server.release()
                await renewed(long, clock, 0)
        assert {each.guards[0].key for each in server.sent(ExpireMs)} == {b"long"}


@pytest.mark.parametrize("kind", ["client", "pool"])
@pytest.mark.parametrize("turns", range(1, 6))
async def test_a_close_that_is_cancelled_still_ends_watches_and_calls(kind, clock, turns):
    async with running(kind) as (server, driver):
        async with driver.lock() as lock:
            await renewed(lock, clock)
        server.put(OTHER)
        states = driver.client.watch("job")
        await anext(states)
        waiter = asyncio.create_task(anext(states))
        await until(lambda: server.has_waiter)
        closing = asyncio.create_task(driver.client.close())
        for _ in range(turns):
            await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait({closing})
        for attempt in (waiter, driver.client.ping()):
            with pytest.raises(errors.NotSentError, match="closed"):
                await attempt


@pytest.mark.parametrize("successor", [None, OTHER])
async def test_a_renewal_that_finds_the_lock_gone_reports_it_and_changes_nothing(
    kind, clock, successor
):
    async with running(kind) as (server, driver):
        with pytest.raises(errors.LockLostError, match=r"CLI-011.*'job'"):  # noqa: PT012
            async with driver.lock() as lock:
                server.put(successor)
                clock.seconds += 5
                await driver.call(lock.lost.wait)
        assert (server.store.values.get(b"job"), server.store.expiries) == (successor, {})


async def test_a_loss_that_only_the_release_finds_is_reported_too(kind):
    async with running(kind) as (server, driver):
        with pytest.raises(errors.LockLostError):
            async with driver.lock() as lock:
                server.put(OTHER)
        assert lock.lost.is_set()
        assert server.store.values[b"job"] == OTHER


async def test_a_lock_that_a_restore_has_given_a_new_revision_is_lost_and_deleted(kind):
    async with running(kind) as (server, driver):
        with pytest.raises(errors.LockLostError):
            async with driver.lock():
                server.put(server.store.values[b"job"])
        assert not server.store.values


async def test_a_lock_is_lost_at_nine_tenths_of_its_ttl_while_a_renewal_hangs(kind, clock):
    async with running(kind) as (server, driver):
        with pytest.raises(errors.LockLostError, match=r"within 13\.5 s"):  # noqa: PT012
            async with driver.lock() as lock:
                server.faults[Atomic] = Fault.HOLD
                waiting = asyncio.create_task(driver.call(lock.lost.wait))
                clock.seconds += 5
                await until(lambda: server.sent(ExpireMs))
                clock.seconds += 8.4
                assert not lock.lost.is_set()
                clock.seconds += 0.2
                await waiting
                # The reply that comes now changes nothing.
                server.release()
        assert not server.store.values


async def test_the_time_of_a_renewal_counts_from_its_sending(kind, clock):
    async with running(kind) as (server, driver):
        with pytest.raises(errors.LockLostError):  # noqa: PT012
            async with driver.lock() as lock:
                server.before = lambda _: setattr(clock, "seconds", 1009)
                clock.seconds = 1005
                await until(lambda: lock._lease.renew_at > 1005)
                # As after a suspend: no timer has run.
                server.before, clock.seconds = None, 1018.6
                assert lock.lost.is_set()


async def test_a_loss_does_not_hide_the_exception_of_the_block(kind):
    async with running(kind) as (server, driver):
        with pytest.raises(KeyError) as raised:  # noqa: PT012
            async with driver.lock():
                server.put(None)
                raise KeyError
        assert "CLI-011" in raised.value.__notes__[0]


@pytest.mark.parametrize("trouble", ["password", "slots", "silence"])
async def test_renewals_fall_back_to_the_connection_of_the_application(
    kind, clock, trouble, monkeypatch
):
    for keeper in (lock_keeper, blocking_keeper):
        monkeypatch.setattr(keeper, "dial_seconds", lambda *_: 0.05 if trouble == "silence" else 60)
    async with running(kind) as (server, driver), driver.lock() as lock:
        if trouble == "password":
            server.credentials = ("vaylix", "changed")
        elif trouble == "slots":
            server.replies[Auth] = error_reply(ErrorCode.CONNECTION_SLOTS_CLOSED)
        else:
            server.faults[Auth] = Fault.HOLD
        for _ in range(3):
            await renewed(lock, clock)
        assert len(server.sent(ExpireMs)) == 3
        assert trouble != "password" or server.count(Auth) == 2


async def test_a_refused_login_is_not_repeated_by_renewals(kind, clock):
    async with running(kind) as (server, driver):
        lock = await driver.call(driver.client.lock("job").acquire)
        server.credentials = ("vaylix", "changed")
        server.disconnect()
        clock.seconds += 5
        for _ in range(4):
            await until(lambda: lock._lease.renew_at > clock.seconds)
            clock.seconds += 1
        await until(lambda: lock._lease.renew_at > clock.seconds)
        assert server.count(Auth) == 2
        clock.seconds += 9
        with pytest.raises(errors.LockLostError, match="SRV-008"):
            await driver.call(lock.release)


async def test_renewals_repeat_a_login_that_an_outdated_node_has_refused(kind, clock, monkeypatch):
    monkeypatch.setattr(logins, "UNCOUNTED_REPEAT_SECONDS", 0.0)
    async with running(kind) as (server, driver), driver.lock() as lock:
        server.replies[Auth] = refusals.login_in_doubt(error_reply(ErrorCode.AUTH_FAILED))
        server.disconnect()
        clock.seconds += 5
        while server.count(Auth) <= DOUBTS_MAX:
            await until(lambda: lock._lease.renew_at > clock.seconds)
            clock.seconds = lock._lease.renew_at
        del server.replies[Auth]
        await renewed(lock, clock, 0)


@pytest.mark.parametrize("kind", ["client", "blocking client"])
async def test_renewals_use_the_login_of_auth(kind, clock):
    async with running(kind) as (server, driver):
        await driver.token()
        server.credentials = ("ada", "secret")
        await driver.call(driver.client.auth, "ada", "secret")
        async with driver.lock() as lock:
            await renewed(lock, clock)


async def test_closing_the_client_loses_its_locks(kind, monkeypatch):
    monkeypatch.setattr(lock_queue, "_HOLDER_SECONDS", 0.01)
    async with running(kind) as (_, driver):
        with pytest.raises(errors.LockLostError, match="closed"):  # noqa: PT012
            async with driver.lock() as lock:
                await driver.call(driver.client.close)
                assert lock.lost.is_set()


async def test_a_transaction_runs_only_while_its_lock_is_held(kind):
    async def write(lock, value):
        async with driver.block(driver.client.transaction()) as tx:
            tx.check(lock)
            tx.set("last", value)

    async with running(kind) as (server, driver):
        async with driver.lock() as first:
            await write(first, "1")
        async with driver.lock():
            with pytest.raises(errors.ConflictError):
                await write(first, "2")
        assert server.store.values[b"last"] == b"1"


@pytest.mark.parametrize("wait", [0, 0.02])
async def test_a_held_lock_is_waited_for_only_as_long_as_asked(kind, wait):
    async with running(kind) as (server, driver):
        server.put(OTHER)
        with pytest.raises(errors.LockTimeoutError, match=rf"'job'.* {wait} s") as raised:
            await driver.token(wait=wait)
        assert isinstance(raised.value, TimeoutError)
        assert (server.store.values[b"job"], server.sent(Del)) == (OTHER, [])
        assert wait or not server.has_waiter


async def test_a_waiter_does_not_poll_and_leaves_the_client_usable(kind):
    async with running(kind) as (server, driver):
        server.put(OTHER)
        waiter = asyncio.create_task(driver.token())
        await until(lambda: server.has_waiter)
        await driver.call(driver.client.delete, "job")
        await waiter
        assert len(server.sent(Set)) == 2


async def test_a_waiter_outlasts_a_restart(kind):
    async with running(kind) as (server, driver):
        server.put(OTHER)
        waiter = asyncio.create_task(driver.token())
        await until(lambda: server.has_waiter)
        await server.stop()
        server.put(None)
        await server.start()
        assert await waiter


async def test_holders_alternate_and_their_tokens_grow(kind):
    inside, tokens = [], []

    async def contend():
        for _ in range(5):
            async with driver.lock() as lock:
                inside.append(lock)
                await asyncio.sleep(0)
                assert inside == [lock]
                tokens.append(inside.pop().token)

    async with running(kind) as (_, driver):
        await asyncio.gather(*(contend() for _ in range(3)))
    assert tokens == sorted(set(tokens))


async def test_waiters_of_one_client_get_the_lock_in_order_for_four_requests_each(kind):
    order = []

    async def contend(number):
        async with driver.lock():
            order.append(number)

    async with running(kind) as (server, driver):
        server.put(OTHER)
        waiters = [await queued(driver, contend(number)) for number in range(12)]
        await until(lambda: server.has_waiter)
        assert len(server.sent(Set)) == 1
        server.put(None)
        await asyncio.gather(*waiters)
        assert order == list(range(12))
        assert server.count(Atomic) == 1 + 2 * 12
        assert server.count(Wait) <= 2 * 12
        assert server.connection_count == 2


async def test_a_waiter_whose_time_ends_in_the_queue_holds_up_nobody(kind):
    async with running(kind) as (server, driver):
        server.put(OTHER)
        first = await queued(driver, driver.token())
        for wait in (0, 0.02):
            with pytest.raises(errors.LockTimeoutError, match="another owner"):
                await driver.token(wait=wait)
        last = await queued(driver, driver.token())
        server.put(None)
        assert await first < await last


@pytest.mark.parametrize("kind", ["blocking client", "blocking pool"])
async def test_threads_that_wait_for_several_locks_keep_up_to_eight_connections(kind):
    async def contend(name):
        async with driver.block(driver.client.lock(name)):
            pass

    async with running(kind) as (server, driver):
        names = [b"%d" % number for number in range(9)]
        for connections in (1 + 9, 1 + 9 + 1):
            await driver.call(driver.client.mset, dict.fromkeys(names, OTHER))
            server.received.clear()
            waiters = [asyncio.create_task(contend(name)) for name in names]
            await until(lambda: server.count(Wait) >= 9)
            for name, waiter in zip(names, waiters, strict=True):
                await driver.call(driver.client.delete, name)
                await waiter
            assert server.connection_count == connections


async def test_waiters_that_pass_a_lock_among_themselves_let_a_slower_process_have_it(
    kind, clock, monkeypatch
):
    # Each pause records whether another process could take the lock meanwhile.
    taken = []
    monkeypatch.setattr(
        lock_steps, "Pause", lambda _: taken.append(not server.store.values) or Pause(0)
    )

    async def contend():
        async with driver.lock():
            await until(lambda: server.count(Wait) > len(seen) or len(seen) == 6)
            seen.append(list(taken))
            clock.seconds += 0.4

    async with running(kind) as (server, driver):
        seen = []
        await asyncio.gather(*(contend() for _ in range(7)))
    assert list(map(len, seen)) == [0, 0, 0, 1, 1, 1, 2]
    assert all(taken)


def noted_pauses(monkeypatch):
    pauses = []
    monkeypatch.setattr(lock_steps, "Pause", lambda seconds: pauses.append(seconds) or Pause(0))
    return pauses


@pytest.mark.parametrize(
    ("idle_seconds", "wait", "expected"),
    [(0, None, [0.05] * 2), (0.06, None, []), (0, 0, [])],
    ids=["never idle", "idle at times", "without a wait"],
)
async def test_a_loop_leaves_its_lock_free_once_a_second_and_sends_no_other_request(
    kind, monkeypatch, clock, idle_seconds, wait, expected
):
    pauses = noted_pauses(monkeypatch)
    async with running(kind) as (server, driver):
        for _ in range(7):
            async with driver.lock(wait=wait):
                clock.seconds += 0.4
            clock.seconds += idle_seconds
        assert (server.count(Atomic), server.count(Wait), pauses) == (14, 0, expected)


async def test_a_client_remembers_its_loops_for_a_bounded_number_of_locks(kind, monkeypatch):
    monkeypatch.setattr(lock_queue, "HISTORIES_MAX", 2)
    async with running(kind) as (_, driver):
        for name in "abcde":
            async with driver.block(driver.client.lock(name)):
                pass
        assert list(driver.client._lock_keeper._queues._histories) == [b"e"]


async def test_only_an_acquire_that_may_wait_has_a_ticket(kind):
    async with running(kind) as (server, driver):
        for wait in (None, 1, 0):
            await driver.token(wait=wait)
        tickets = [ticket_of(each.commands[0].value) for each in server.sent(Set)]
        assert tickets[0] != tickets[1]
        assert list(map(bool, tickets)) == [True, True, False]


async def test_a_waiter_makes_one_attempt_for_each_holder_at_a_server_without_queues(kind):
    async with running(kind) as (server, driver):
        server.put(OTHER)
        waiter = asyncio.create_task(driver.token())
        for _ in range(3):
            await until(lambda: waits_for_present_holder(server))
            server.put(OTHER)
        await until(lambda: waits_for_present_holder(server))
        assert len(server.sent(Set)) == 4
        server.put(None)
        await waiter


def waits_for_present_holder(server):
    waits = [each for each in server.received if isinstance(each, Wait)]
    return waits and waits[-1].selectors[0].tag.revision == server.store.revisions[b"job"]


@pytest.mark.parametrize("refusal", [ErrorCode.CONNECTION_SLOTS_CLOSED, ErrorCode.AUTH_FAILED])
async def test_a_waiter_that_gets_no_extra_connection_polls_on_its_usual_one(kind, refusal):
    async with running(kind) as (server, driver):
        await driver.token()
        server.put(OTHER)
        server.replies[Auth] = error_reply(refusal)
        waiter = asyncio.create_task(driver.token())
        await until(lambda: server.count(Auth) > 1)
        server.put(None)
        assert await waiter


@pytest.mark.parametrize("hangs_at", [Auth, Atomic, Wait])
async def test_a_server_that_hangs_holds_an_acquire_for_its_wait_and_one_request(
    kind, hangs_at, monkeypatch
):
    """Every other time limit is beyond the timeout of the test."""
    monkeypatch.setattr(lock_steps, "_LAST_REQUEST_SECONDS", 0.1)
    monkeypatch.setattr(lock_steps, "ABANDON_SECONDS", 0.01)
    monkeypatch.setattr("vaylix_client._commands.watches.GRACE_SECONDS", 1000)
    monkeypatch.setattr("vaylix_client.blocking._watch_connections._LATE_SECONDS", 0.01)
    limits = {"call_timeout_seconds": 1000, "connect_timeout_seconds": 10_000}
    async with running(kind, **limits) as (server, driver):
        server.put(OTHER)
        server.faults[hangs_at] = Fault.HOLD
        with pytest.raises((TimeoutError, errors.ConnectError)):
            await driver.token(wait=0.05, ttl=1000)


async def test_a_lock_is_acquired_and_released_without_a_block(kind):
    async with running(kind) as (server, driver):
        lock = driver.client.lock("job")
        with pytest.raises(RuntimeError, match="not acquired"):
            await driver.call(lock.release)
        assert await driver.call(lock.acquire) is lock
        assert server.store.revisions[b"job"] == lock.token
        await asyncio.create_task(driver.call(lock.release))
        assert not server.store.values
        for misuse in (lock.release, lambda: lock.set_value("late")):
            with pytest.raises(RuntimeError, match="was released"):
                await driver.call(misuse)
        async with driver.block(lock):
            await driver.call(lock.release)
            server.put(OTHER)
        assert not lock.lost.is_set()


@pytest.mark.parametrize("kind", ["client", "pool"])
async def test_a_task_that_asks_for_its_own_lock_is_told_so_and_its_child_waits(kind):
    async with running(kind) as (_, driver):
        async with driver.client.lock("job") as lock:
            child = await queued(driver, driver.token())
            for nested in (lock, driver.client.lock("job")):
                with pytest.raises(errors.LockTimeoutError, match="already holds it") as raised:
                    await nested.acquire()
                assert not raised.value.retryable
        assert await child > lock.token


@pytest.mark.parametrize("make", [blocking.connect, blocking.Pool])
def test_a_thread_that_asks_for_its_own_lock_is_told_so_and_other_callers_wait(make):
    def other():
        with pytest.raises(errors.LockTimeoutError, match="another owner"):
            client.lock("job", wait=0.01).acquire()

    with toy_server_thread() as server, make(server.url) as client, ThreadPoolExecutor(1) as pool:
        with client.lock("job") as lock:
            for nested in (lock, client.lock("job")):
                with pytest.raises(errors.LockTimeoutError, match="already holds it"):
                    nested.acquire()
            pool.submit(copy_context().run, other).result()
        # As a web framework runs two requests in one thread.
        pool.submit(copy_context().run, lock.acquire).result()
        pool.submit(copy_context().run, other).result()
        lock.release()


async def test_a_task_waits_for_a_lock_that_it_has_handed_on_and_is_warned(monkeypatch, caplog):
    async def release(lock):
        await until(lambda: "not reentrant" in caplog.text)
        await lock.release()

    async with running("client") as (_, driver):
        first = await driver.client.lock("job").__aenter__()
        with pytest.raises(errors.LockTimeoutError, match="has not released it"):
            await driver.client.lock("job", wait=0).acquire()
        monkeypatch.setattr("vaylix_client._locks.nesting.WARNING_SECONDS", 0)
        releasing = asyncio.create_task(release(first))
        async with driver.client.lock("job") as second:
            assert second.token > first.token
        await releasing


def test_an_explicit_call_of_enter_is_no_block():
    with toy_server_thread() as server, blocking.connect(server.url) as client:
        lock = client.lock("job").__enter__()
        with pytest.raises(errors.LockTimeoutError, match="has not released it"):
            client.lock("job", wait=0).acquire()
        lock.release()


async def test_requests_that_share_a_thread_wait_for_each_other(monkeypatch, caplog):
    monkeypatch.setattr("vaylix_client._locks.nesting.WARNING_SECONDS", 0)
    with (
        ThreadPoolExecutor(1) as pool,
        toy_server_thread() as server,
        blocking.connect(server.url) as client,
    ):
        first = pool.submit(client.lock("job").__enter__).result()
        second = pool.submit(client.lock("job").__enter__)
        await until(lambda: second.done() or "not reentrant" in caplog.text)
        first.release()
        assert second.result().token > first.token
        second.result().release()


async def test_a_new_value_keeps_token_checks_renewals_and_the_release(kind, clock):
    async with running(kind) as (server, driver):
        async with driver.lock(value="starting") as lock:
            token = lock.token
            for value in (b"ready", b""):
                await driver.call(lock.set_value, value)
                item = await driver.call(driver.client.read, "job")
                assert (item.lock_value, item.ttl, lock.token) == (value, 15, token)
                await renewed(lock, clock)
                async with driver.block(driver.client.transaction()) as tx:
                    tx.check(lock)
                    tx.get("job")
        assert (server.store.values, len(server.sent(Del))) == ({}, 1)
        assert await driver.token() > item.revision


async def test_a_new_value_does_not_touch_the_lock_of_a_successor(kind):
    async with running(kind) as (server, driver):
        lock = await driver.call(driver.client.lock("job").acquire)
        server.put(OTHER)
        for step in (lambda: lock.set_value("mine"), lock.release):
            with pytest.raises(errors.LockLostError):
                await driver.call(step)
            assert (lock.lost.is_set(), server.store.values[b"job"]) == (True, OTHER)


@pytest.mark.parametrize("fault", [Fault.DROP, Fault.SWALLOW])
async def test_a_new_value_is_sent_again_after_a_lost_answer(kind, fault):
    async with running(kind) as (server, driver), driver.lock() as lock:
        server.received.clear()
        server.fail_once(Set, fault)
        await driver.call(lock.set_value, "new")
        assert server.store.values[b"job"].endswith(b":new")


async def test_a_renewal_that_crosses_a_new_value_is_no_loss(kind, clock):
    async with running(kind) as (server, driver), driver.lock() as lock:
        server.received.clear()
        server.fail_once(Set, Fault.HOLD)
        changing = asyncio.create_task(driver.call(lock.set_value, "new"))
        await until(lambda: server.sent(Set))
        await renewed(lock, clock)
        server.release()
        await changing


async def test_a_restore_after_a_new_value_is_a_loss(kind):
    async with running(kind) as (server, driver):
        lock = await driver.call(driver.client.lock("job").acquire)
        before = server.store.values[b"job"]
        await driver.call(lock.set_value, "new")
        server.put(before)
        with pytest.raises(errors.LockLostError):
            await driver.call(lock.release)
        assert not server.store.values


async def test_an_acquire_whose_answer_is_lost_finds_its_id_and_renews_before_it_returns(kind):
    async with running(kind) as (server, driver):
        server.fail_once(Set, Fault.SWALLOW, then=lambda: server.advance(4))
        async with driver.lock(wait=0) as lock:
            assert (server.store.revisions, server.store.expiries) == (
                {b"job": lock.token},
                {b"job": 15},
            )
            server.before = None


async def test_an_acquire_that_was_answered_late_renews_before_it_returns(kind, clock):
    async with running(kind) as (server, driver):
        server.before = lambda _: setattr(clock, "seconds", 1014)
        async with driver.lock(wait=0) as lock:
            assert (len(server.sent(ExpireMs)), lock.lost.is_set()) == (1, False)


async def test_a_delayed_duplicate_of_an_acquire_costs_one_ttl_at_most(kind):
    async with running(kind) as (server, driver):
        server.fail_once(Set, Fault.DROP)
        first = await driver.token(wait=0)
        async with await vaylix_client.connect(server.url) as network:
            await network.execute(vaylix_client.Call(server.sent(Set)[0], lambda reply: reply))
        assert server.store.revisions[b"job"] > first
        waiter = asyncio.create_task(driver.token())
        await until(lambda: server.has_waiter)
        server.advance(15)
        assert await waiter > first


async def test_an_acquire_whose_outcome_stays_unknown_says_so(kind, monkeypatch):
    monkeypatch.setattr(lock_steps, "ABANDON_SECONDS", 0.01)
    async with running(kind) as (server, driver):
        server.faults[Atomic] = Fault.DROP
        with pytest.raises(errors.OutcomeUnknownError):
            await driver.token(wait=0, ttl=0.1)


@pytest.mark.parametrize("fault", [Fault.DROP, Fault.SWALLOW])
async def test_a_release_without_an_answer_is_repeated_and_spares_the_successor(kind, fault):
    def succeed():
        if not server.store.values:
            server.put(OTHER)

    async with running(kind) as (server, driver):
        server.fail_once(Del, fault, then=succeed)
        await driver.token()
        assert server.store.values == ({} if fault is Fault.DROP else {b"job": OTHER})


async def spin(turns):
    for _ in range(turns):
        await asyncio.sleep(0)


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["client", "pool"])
@pytest.mark.parametrize("is_awaited", [True, False], ids=["awaited", "closed at once"])
async def test_a_cancellation_at_any_await_leaves_no_lock(kind, is_awaited, monkeypatch):
    """Two tasks connect, queue, wait, acquire, change the value and release."""
    monkeypatch.setattr(lock_steps, "_OVERTAKEN_SECONDS", 0)

    async def hold(client):
        async with client.lock("job") as lock:
            await lock.set_value("changed")

    async with Server() as server:
        for turns in itertools.count():
            client = Driver(kind, server.url, **({"size_max": 3} if kind == "pool" else {})).client
            tasks = [asyncio.create_task(hold(client)) for _ in range(2)]
            await spin(turns)
            were_running = [task.cancel() for task in tasks]
            if is_awaited:
                await asyncio.wait(tasks)
                assert not server.store.values, turns
            await client.close()
            await asyncio.wait(tasks)
            await server.departure()
            assert not server.store.values, turns
            assert [task.cancelled() for task in tasks] == were_running
            if not any(were_running):
                break


async def test_the_release_of_a_cancelled_acquire_does_not_overtake_its_request(monkeypatch):
    monkeypatch.setattr(lock_steps, "_OVERTAKEN_SECONDS", 0)
    async with running("pool", size_max=2) as (server, driver):
        await driver.token()
        (slow,) = server.sessions
        async with driver.client.acquire(), driver.client.acquire() as other:
            await other.read("job")
        slow.pause_reading()
        task = asyncio.create_task(driver.token())
        await spin(20)
        async with driver.client.acquire():
            # This call is next in line for the slow connection, so a release gets the other one.
            call = asyncio.create_task(driver.client.ping())
            await spin(5)
            task.cancel()
            await spin(20)
        await spin(50)
        slow.resume_reading()
        await asyncio.wait({task, call})
        await until(lambda: len(server.sent(Set)) == 2)
        assert not server.store.values


async def test_close_lets_a_release_finish(kind):
    async with running(kind) as (server, driver):
        lock = await driver.call(driver.client.lock("job").acquire)
        server.faults[Atomic] = Fault.DROP
        releasing = asyncio.create_task(driver.call(lock.release))
        await until(lambda: server.sent(Del))
        closing = asyncio.create_task(driver.call(driver.client.close))
        await until(lambda: len(server.sent(Del)) > 1 or closing.done())
        server.faults.clear()
        await closing
        assert not server.store.values
        await releasing


async def test_close_waits_for_a_holder_that_stops_when_its_lock_is_lost(kind, monkeypatch):
    monkeypatch.setattr(lock_queue, "_HOLDER_SECONDS", 60)

    async def lead():
        async with driver.lock() as lock:
            is_leading.set()
            await driver.call(lock.lost.wait)

    async with running(kind) as (server, driver):
        is_leading = asyncio.Event()
        leader = asyncio.create_task(lead())
        await is_leading.wait()
        await driver.call(driver.client.close)
        assert not server.store.values
        with pytest.raises(errors.LockLostError, match="closed"):
            await leader


async def test_close_ends_all_waiters(kind):
    async with running(kind) as (server, driver):
        server.put(OTHER)
        waiters = [await queued(driver, driver.token()) for _ in range(3)]
        await until(lambda: server.has_waiter)
        await driver.call(driver.client.close)
        for waiter in waiters:
            with pytest.raises(errors.NotSentError, match="closed"):
                await waiter


@pytest.mark.parametrize("kind", ["client", "pool"])
async def test_a_second_cancellation_does_not_stop_the_release(kind):
    async with running(kind) as (server, driver):
        server.faults[Atomic] = Fault.HOLD
        task = asyncio.create_task(driver.token())
        await until(lambda: server.store.values)
        while not task.done():
            task.cancel()
            await asyncio.sleep(0)
        server.release()
        await until(lambda: not server.store.values)


@pytest.mark.usefixtures("interruptible")
@pytest.mark.parametrize("is_overtaken", [False, True])
def test_ctrl_c_during_an_acquire_leaves_no_lock(is_overtaken):
    def interrupt(command):
        server.faults.clear()
        (part,), loop = command.commands, asyncio.get_running_loop()
        if isinstance(part, Set):
            server.faults[Atomic] = Fault.HOLD
            if is_overtaken:
                loop.call_soon(server.put, None)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        elif is_overtaken and len(server.sent(Del)) == 1:
            loop.call_soon(server.put, server.sent(Set)[0].commands[0].value)

    with toy_server_thread(Server()) as server, blocking.connect(server.url) as client:
        server.before = interrupt
        with pytest.raises(KeyboardInterrupt), client.lock("job"):
            pass
        assert (len(server.sent(Set)), client.get("job")) == (1, None)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_process_leaves_the_lock_to_its_parent_and_renews_its_own(clock):
    with (
        toy_server_thread(Server()) as server,
        blocking.connect(server.url) as client,
        client.lock("job") as lock,
    ):
        asyncio.run(renewed(lock, clock))
        child = os.fork()
        if child == 0:
            try:
                signal.alarm(60)
                with pytest.raises(RuntimeError, match="belongs to the process"):
                    lock.set_value("child")
                lock.__exit__(None, None, None)
                with client.lock("own") as own:
                    asyncio.run(renewed(own, clock))
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
        assert [each.guards[0].key for each in server.sent(ExpireMs)] == [b"job", b"own"]
        asyncio.run(renewed(lock, clock))


def test_the_thread_ends_when_it_is_idle_and_the_next_lock_starts_one(clock):
    with toy_server_thread(Server()) as server, blocking.connect(server.url) as client:
        for _ in range(2):
            before = set(threading.enumerate())
            with client.lock("job") as lock:
                (thread,) = (t for t in set(threading.enumerate()) - before if "locks" in t.name)
                asyncio.run(renewed(lock, clock))
            while thread.is_alive():
                clock.seconds += 100
                thread.join(0.01)


async def test_a_key_with_another_value_is_no_lock_and_stays(kind):
    async with running(kind) as (server, driver):
        server.put(b"data")
        with pytest.raises(errors.NotALockError, match=r"CLI-012.*'job'.*name of its own"):
            await driver.token()
        assert server.store.values[b"job"] == b"data"


async def test_missing_rights_missing_commands_and_no_server_are_errors_at_once(kind):
    async with running(kind) as (server, driver):
        server.replies[Health] = Entries(())
        with pytest.raises(errors.ClientError, match="does not offer revisions"):
            await driver.token()
        assert not server.sent(Set)
        server.replies = {Atomic: error_reply(ErrorCode.PERMISSION_DENIED)}
        with pytest.raises(errors.PermissionDeniedError, match="read and write its key 'job'"):
            await driver.token()
        await server.stop()
        await server.departure()
        with suppress(errors.ClientError):
            await driver.call(driver.client.ping)
        with pytest.raises(errors.ConnectError):
            await driver.token()


@pytest.mark.parametrize(
    "options",
    [{"ttl": 0}, {"ttl": float("nan")}, {"ttl": 1e9}, {"wait": -1}, {"wait": float("nan")}],
)
def test_bad_times_are_refused_with_the_range(options):
    with pytest.raises(errors.InvalidCallError, match=f"invalid {next(iter(options))}.*give"):
        blocking.Pool().lock("job", **options)


async def test_a_lock_serves_one_block_after_the_other(kind):
    async with running(kind) as (_, driver):
        lock = driver.client.lock("job")
        with pytest.raises(RuntimeError, match="not acquired"):
            lock.token  # noqa: B018
        async with driver.block(lock):
            first = lock.token
            with pytest.raises(RuntimeError, match="in use"):
                await asyncio.create_task(driver.call(lock.acquire))
        async with driver.block(lock):
            assert lock.token > first


def test_the_clock_counts_a_suspend_where_the_system_can(monkeypatch):
    # A Python that was built with old headers lacks it.
    assert getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC) == lock_clock.CLOCK_ID
    try:
        with monkeypatch.context() as patch:
            patch.delattr(time, "CLOCK_BOOTTIME", raising=False)
            patch.delattr(time, "CLOCK_MONOTONIC")
            importlib.reload(lock_clock)
            assert time.monotonic() <= lock_clock.now() <= time.monotonic()
    finally:
        importlib.reload(lock_clock)
