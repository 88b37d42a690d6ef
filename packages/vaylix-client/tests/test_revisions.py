"""Items, checks, updates and once keys against the toy server, in both clients and both pools."""

from __future__ import annotations

import asyncio
import itertools
import pickle
import time
from datetime import timedelta
from types import SimpleNamespace

import pytest

from support.client_kinds import call, commit, following, kinds, opened
from vaylix_client import (
    MISSING,
    Client,
    InvalidCallError,
    Item,
    OutcomeUnknownError,
    Sum,
    connect,
    errors,
)
from vaylix_client._connection.steps import Runtime
from vaylix_client._locks import lock_clock
from vaylix_client.contexts import reads_only
from vaylix_client.testing import Fault, ToyServer
from vaylix_protocol import (
    GUARDS_MAX,
    Add,
    Atomic,
    AtomicResult,
    Auth,
    Entries,
    ErrorCode,
    Expiration,
    Expire,
    Health,
    Info,
    MSet,
    Read,
    ReadPrefix,
    Set,
    TimeUnit,
    ValueGuard,
    error_reply,
)


def set_clock_of_steps(monkeypatch, now):
    """Replace the clock of operations of several calls. Each call keeps the real one."""
    for module in ("vaylix_client.aio", "vaylix_client.blocking._client"):
        monkeypatch.setattr(f"{module}.Runtime", lambda _now, *rest: Runtime(now, *rest))


class Faults(dict):
    """One fault, or `None`, for each of the next ATOMICs; then `afterwards` is called."""

    def __init__(self, server, *faults, afterwards=lambda: None):
        self.server, self.faults, self.afterwards = server, faults, afterwards
        self.skipped = len(sent(server))

    def get(self, kind):
        position = len(sent(self.server)) - self.skipped - 1
        if kind is not Atomic or position >= len(self.faults):
            return None
        if position == len(self.faults) - 1:
            afterwards, self.afterwards = self.afterwards, lambda: None
            asyncio.get_running_loop().call_soon(afterwards)
        return self.faults[position]


def sent(server, kind=Atomic):
    return [command for command in server.received if isinstance(command, kind)]


def increment(old):
    return b"%d" % (int(old or 0) + 1)


def fill(server, count):
    server.store.apply(MSet(tuple((b"p/%05d" % n, b"0") for n in range(count))))


# Items


@kinds
async def test_an_item_has_value_revision_and_time_to_live(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        assert await call(client.read, "k") == Item("k", None, 0)
        await call(client.set, "k", "1", ex=1.5)
        first = await call(client.read, b"k")
        assert (first.key, first.value, first.ttl) == ("k", b"1", 1.5)
        await call(client.delete, "k")
        pipe = client.pipeline()
        pipe.set("k", "1")
        pipe.read_many("k", "absent")
        pipe.add("n", -2, ex=timedelta(minutes=1))
        pipe.add("n", 5, ex=1, once="o")
        pipe.read_prefix_page("k")
        _, (second, absent), *sums, page = await commit(pipe)
        assert second.revision > first.revision
        assert (second.ttl, absent.value, page.items) == (None, None, [second])
        assert sums == [Sum(-2, 60), Sum(3, 60)]


@pytest.mark.parametrize(
    ("value", "expected"),
    [(b"0a" * 16 + b":db1:9", b"db1:9"), (b"f" * 32 + b":", b""), (b"a:b", None), (None, None)],
)
def test_the_value_of_a_lock_follows_its_owner_id(value, expected):
    assert Item("k", value, 1).lock_value == expected


def test_a_context_that_only_reads_allows_reads_of_items_but_no_additions():
    calls = [
        Client.read("k"),
        Client.read_prefix_page("k"),
        Client.add("k"),
        Client.add("k", once="o"),
    ]
    assert [reads_only(each.command) for each in calls] == [True, True, False, False]


@pytest.mark.parametrize(
    ("lifetime", "ms"),
    [(4.03, 4030), (1e-9, 1), (0.0, 0), (timedelta(days=1, microseconds=1), 86_400_001)],
)
def test_a_lifetime_is_rounded_up_to_a_millisecond(lifetime, ms):
    for each in Client.set("k", "v", ex=lifetime), Client.getex("k", ex=lifetime):
        assert each.command.expiration == Expiration(TimeUnit.MILLISECONDS, ms)
    assert Client.add("k", ex=lifetime).command == Add(b"k", 1, ms)


@pytest.mark.parametrize("lifetime", [-0.0001, float("nan"), float("inf"), timedelta(seconds=-1)])
def test_a_lifetime_that_is_none_is_refused(lifetime):
    for build in (
        lambda: Client.set("k", "v", ex=lifetime),
        lambda: Client.set("k", "v", px=lifetime),
        lambda: Client.expire("k", lifetime),
        lambda: Client.add("k", once="o", once_ttl=lifetime),
    ):
        with pytest.raises(InvalidCallError, match="CMD-004"):
            build()


@pytest.mark.parametrize(
    ("build", "text"),
    [
        (lambda: Client.add("k", 1.5), "an int for delta, got float"),
        (lambda: Client.add("k", "1"), "an int for delta, got str"),
        (lambda: Client.read_prefix_page("k", count=1.5), "an int for count, got float"),
        (lambda: Client.set("k", "v", ex="5"), "a timedelta for seconds, got str"),
        (lambda: Client.add("k", once="o", once_ttl=None), "for once_ttl, got NoneType"),
    ],
)
def test_an_argument_of_the_wrong_type_is_named(build, text):
    with pytest.raises(TypeError, match=text):
        build()


def test_an_empty_once_key_is_refused():
    with pytest.raises(InvalidCallError, match="once key is empty"):
        Client.add("k", once="")


@kinds
async def test_expire_takes_fractions_also_in_every_kind_of_transaction(kind):
    assert Client.expire("k", timedelta(minutes=1)).command == Expire(b"k", 60)
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.set, "k", "v")
        assert await call(client.expire, "k", 0.25) is True
        for seconds, once in (0.5, None), (0.75, "o"):
            tx = client.transaction(once=once)
            tx.expire("k", seconds)
            tx.expire("absent", seconds)
            assert await commit(tx) == [True, False]
            assert (await call(client.read, "k")).ttl == seconds


# Servers without the commands


@kinds
async def test_a_server_gets_none_of_the_commands_until_it_lists_them(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        server.replies[Health] = Entries(((b"extensions", b"show_clients"),))
        tx = client.transaction()
        tx.check_value("k", None)
        for attempt in (
            lambda: call(client.read, "k"),
            lambda: call(client.read_prefix, "k"),
            lambda: call(client.add, "k", once="o"),
            lambda: call(client.update, "k", increment),
            lambda: commit(tx),
            lambda: following(client.watch("k")),
        ):
            with pytest.raises(InvalidCallError, match=r"not sent.*does not offer revisions"):
                await attempt()
        assert set(map(type, server.received)) == {Auth, Info, Health}
        connection_count = server.connection_count
        server.replies.clear()
        assert await call(client.add, "k") == Sum(1, None)
        assert server.connection_count == connection_count


@kinds
@pytest.mark.parametrize(("key", "is_found"), [("k", True), ("absent", False)])
async def test_a_transaction_of_one_fractional_expire_needs_no_atomic(kind, key, is_found):
    async with ToyServer() as server, opened(kind, server.url) as client:
        server.replies[Health] = Entries(((b"extensions", b"show_clients"),))
        await call(client.set, "k", "v")
        tx = client.transaction()
        tx.expire(key, 50.5)
        assert await commit(tx) == [is_found]


@kinds
async def test_a_server_that_does_not_answer_health_is_not_said_to_lack_them(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        server.replies[Health] = error_reply(ErrorCode.RATE_LIMITED)
        with pytest.raises(errors.RateLimitedError):
            await call(client.add, "k")
        server.faults[Health] = Fault.DROP
        with pytest.raises(errors.NotSentError):
            await call(client.add, "k")


async def test_concurrent_calls_ask_for_the_extensions_once_and_keep_their_order():
    async with ToyServer() as server, await connect(server.url) as client:
        sums = await asyncio.gather(*(client.add("k") for _ in range(50)))
        assert [each.value for each in sums] == list(range(1, 51))
        assert len(sent(server, Health)) == 1


# Checks


@kinds
async def test_a_checked_transaction_is_one_request_with_results_and_a_revision(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.set, "a", "1")
        item = await call(client.read, "a")
        server.received.clear()
        tx = client.transaction()
        tx.check(item, expiry=True)
        tx.check(SimpleNamespace(guard=ValueGuard(b"a", b"1")))
        tx.check_value("a", "1")
        tx.check_value("b", None)
        tx.get("a")
        tx.add("a", 2)
        assert tx.revision is None
        assert await commit(tx) == [b"1", Sum(3, None)]
        assert list(map(type, server.received)) == [Atomic]
        assert tx.revision == (await call(client.read, "a")).revision > item.revision


@kinds
@pytest.mark.parametrize("change", ["rewritten", "expiry", "value"])
async def test_a_failed_check_applies_nothing_and_carries_the_present_items(kind, change):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.set, "a", "1")
        item = await call(client.read, "a")
        tx = client.transaction()
        if change == "value":
            tx.check_value("a", "2")
        else:
            tx.check(item, expiry=change == "expiry")
            await call(client.expire, "a", 9 if change == "expiry" else 0)
            await call(client.setnx, "a", "1")
        pending = tx.set("b", "1")
        with pytest.raises(errors.ConflictError) as caught:
            await commit(tx)
        assert pickle.loads(pickle.dumps(caught.value)).items == [await call(client.read, "a")]
        with pytest.raises(errors.ConflictError):
            pending.result()
        assert await call(client.get, "b") is None


@kinds
async def test_what_cannot_be_checked_is_refused_before_anything_is_sent(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        tx = client.transaction()
        with pytest.raises(TypeError, match="an item of read"):
            tx.check("k")
        with pytest.raises(InvalidCallError, match=r"once key to transaction\(\)"):
            tx.add("k", once="o")
        for _ in range(GUARDS_MAX):
            tx.check_value("k", None)
        with pytest.raises(InvalidCallError, match="more than 256 checks"):
            tx.check_value("k", None)
        tx.clear()
        with pytest.raises(InvalidCallError, match="must name keys, unlike CLEAR"):
            await commit(tx)
        assert not sent(server)


async def test_results_that_do_not_fit_are_an_unknown_outcome():
    async with ToyServer() as server, await connect(server.url) as client:
        server.replies[Atomic] = AtomicResult(0, True, 5, (), (), False)
        tx = client.transaction()
        tx.check_value("k", None)
        tx.incr("k")
        with pytest.raises(OutcomeUnknownError):
            await commit(tx)


# Once keys


@kinds
async def test_a_call_with_a_once_key_counts_once_whatever_is_lost(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        server.faults = Faults(server, Fault.DROP, Fault.SWALLOW)
        assert await call(client.add, "n", 5, once="o") == Sum(5, None)
        assert await call(client.add, "n", 5, once="o") == Sum(5, None)
        assert await call(client.ttl, "o") == 3600
        with pytest.raises(errors.OnceKeyInUseError):
            await call(client.add, "n", 6, once="o")
        server.faults = Faults(server, Fault.HALF_ANSWER)
        tx = client.transaction(once="t", once_ttl=timedelta(minutes=5))
        tx.incr("n")
        assert await commit(tx) == [6]
        assert tx.is_repeat
        assert await call(client.ttl, "t") == 300


@kinds
async def test_a_call_with_a_once_key_outlasts_a_restart(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        server.faults[Atomic] = Fault.HOLD
        adding = asyncio.create_task(call(client.add, "n", once="o"))
        while not sent(server):
            await server.arrival(len(server.received) + 1)
        await server.stop()
        server.faults.clear()
        await asyncio.wait({adding}, timeout=0.1)
        await server.start()
        assert (await adding).value == 1


@kinds
async def test_retries_stop_at_half_of_the_lifetime_of_the_once_key(kind, monkeypatch):
    async with ToyServer() as server, opened(kind, server.url) as client:
        # The machine is suspended for 1000 s in each attempt.
        monkeypatch.setattr(lock_clock, "now", lambda: 1000.0 * len(sent(server)))
        server.faults[Atomic] = Fault.SWALLOW
        with pytest.raises(OutcomeUnknownError):
            await call(client.add, "n", once="o")
        assert len(sent(server)) == 2


@kinds
async def test_a_retry_is_not_sent_if_connecting_took_beyond_its_time(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        server.faults = Faults(
            server, Fault.SWALLOW, afterwards=lambda: setattr(server, "faults", {Auth: Fault.HOLD})
        )
        adding = asyncio.create_task(call(client.add, "n", once="o", once_ttl=0.3))
        while not sent(server):
            await server.arrival(len(server.received) + 1)
        await asyncio.sleep(0.2)
        server.release()
        with pytest.raises(OutcomeUnknownError):
            await adding
        assert len(sent(server)) == 1


async def add_once(client, **options):
    await call(client.add, "n", **options)


async def update_once(client, **options):
    await call(client.update, "n", lambda _: "1", **options)


async def commit_once(client, **options):
    transaction = client.transaction(**options)
    transaction.incr("n")
    await commit(transaction)


@kinds
@pytest.mark.parametrize("write", [add_once, update_once, commit_once])
async def test_once_timeout_ends_a_call_that_the_server_never_answers(kind, write):
    async with ToyServer() as server, opened(kind, server.url, call_timeout_seconds=None) as client:
        await call(client.read, "n")
        server.faults[Atomic] = Fault.HOLD
        # On a busy machine the time can be over before the write is sent.
        with pytest.raises((OutcomeUnknownError, errors.NotSentError)) as caught:
            await write(client, once="o", once_timeout=0.1)
        assert isinstance(caught.value, OutcomeUnknownError) or not sent(server)


@kinds
async def test_once_timeout_covers_a_dial_that_hangs(kind):
    options = {"call_timeout_seconds": None, "connect_timeout_seconds": 100_000}
    async with ToyServer() as server, opened(kind, server.url, **options) as client:
        await call(client.read, "n")
        server.faults = Faults(
            server, Fault.SWALLOW, afterwards=lambda: setattr(server, "faults", {Auth: Fault.HOLD})
        )
        with pytest.raises(OutcomeUnknownError):
            await call(client.add, "n", once="o", once_timeout=1)
        assert len(sent(server)) == 1


def test_once_timeout_without_a_once_key_is_refused():
    with pytest.raises(InvalidCallError, match="needs a once key"):
        Client.add("n", once_timeout=1)


@kinds
async def test_a_refusal_of_the_retry_leaves_the_outcome_unknown(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        server.faults = Faults(
            server, Fault.SWALLOW, afterwards=lambda: setattr(server, "credentials", ("a", "b"))
        )
        with pytest.raises(OutcomeUnknownError, match="SRV-008"):
            await call(client.add, "n", once="o")
        assert len(sent(server, Auth)) == 2, "a refused login is not repeated"


@kinds
async def test_a_conflict_whose_answer_was_lost_carries_the_items_too(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        server.faults = Faults(server, Fault.SWALLOW)
        tx = client.transaction(once="o")
        tx.check_value("k", "1")
        with pytest.raises(errors.ConflictError) as caught:
            await commit(tx)
        assert caught.value.items == [Item("k", None, 0)]


# Updates


@kinds
async def test_concurrent_updates_all_count_and_keep_the_expiry(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.set, "k", "0", ex=60)
        items = await asyncio.gather(*(call(client.update, "k", increment) for _ in range(12)))
        assert sorted(int(item.value) for item in items) == list(range(1, 13))
        last = max(items, key=lambda item: item.revision)
        assert (last, last.ttl) == (await call(client.read, "k"), 60)


@kinds
async def test_an_update_can_set_a_lifetime_and_delete_its_key(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        for seconds in (60, 1.5):
            item = await call(client.update, "k", increment, ex=seconds)
            assert (item, item.ttl) == (await call(client.read, "k"), seconds)
        with pytest.raises(InvalidCallError, match="ex"):
            await call(client.update, "k", increment, ex=0)
        for _ in range(2):
            assert await call(client.update, "k", lambda _: MISSING) == Item("k", None, 0)
            assert not server.store.values


async def test_an_update_deletes_only_the_value_that_it_has_seen():
    def change(old):
        if old == b"old":
            server.store.apply(Set(b"k", b"new"))
            return MISSING
        return old

    async with ToyServer() as server, await connect(server.url) as client:
        await client.set("k", "old")
        assert (await client.update("k", change)).value == await client.get("k") == b"new"


async def test_a_delete_or_a_new_lifetime_is_sent_again_after_a_lost_request():
    async with ToyServer() as server, await connect(server.url) as client:
        await client.set("k", "7")
        server.faults = Faults(server, Fault.DROP)
        assert (await client.update("k", lambda old: old, ex=9)).ttl == await client.ttl("k") == 9
        server.faults = Faults(server, Fault.DROP)
        await client.update("k", lambda _: MISSING)
        assert not server.store.values


@kinds
async def test_an_update_that_always_conflicts_ends_at_the_call_timeout(kind, monkeypatch):
    def change(_):
        server.store.apply(Set(b"k", b"other"))
        return "mine"

    async with ToyServer() as server, opened(kind, server.url) as client:
        set_clock_of_steps(monkeypatch, lambda: 10.0 * len(sent(server)))
        with pytest.raises(errors.ConflictError) as caught:
            await call(client.update, "k", change)
        assert (caught.value.items[0].value, len(sent(server))) == (b"other", 3)


@kinds
async def test_a_change_that_fails_or_returns_nothing_writes_nothing(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        with pytest.raises(ZeroDivisionError):
            await call(client.update, "k", lambda _: 1 / 0)
        with pytest.raises(TypeError, match="must return str, bytes or int, not NoneType"):
            await call(client.update, "k", lambda _: None)
        with pytest.raises(TypeError, match="not async"):
            await call(client.update, "k", lambda old: asyncio.sleep(0, old))
        assert not sent(server)


@kinds
async def test_an_update_counts_once_after_a_lost_answer_or_says_that_it_cannot_know(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.set, "k", "0")
        server.faults = Faults(server, Fault.DROP)
        assert (await call(client.update, "k", increment)).value == b"1"
        server.faults = Faults(server, Fault.SWALLOW)
        with pytest.raises(OutcomeUnknownError, match="perhaps by this update"):
            await call(client.update, "k", increment)
        server.faults = Faults(server, Fault.SWALLOW)
        assert (await call(client.update, "k", increment, once="o")).value == b"3"
        # Created and deleted again, a key looks as if the update had not run.
        server.faults = Faults(
            server, Fault.SWALLOW, afterwards=lambda: server.store.apply(Expire(b"new", 0))
        )
        with pytest.raises(OutcomeUnknownError):
            await call(client.update, "new", increment)
        assert await call(client.mget, "k", "new") == [b"3", None]


@kinds
async def test_an_update_is_finished_if_only_the_expiry_has_changed_since_its_loss(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.set, "k", "0")
        server.faults = Faults(
            server, Fault.DROP, afterwards=lambda: server.store.apply(Expire(b"k", 60))
        )
        item = await call(client.update, "k", increment)
        assert (item, item.value, item.ttl) == (await call(client.read, "k"), b"1", 60)


@kinds
async def test_an_update_whose_lost_answer_took_all_its_time_is_finished(kind, monkeypatch):
    async with ToyServer() as server, opened(kind, server.url) as client:
        await call(client.set, "k", "0")
        # Only the first attempt is slow, and deadlines stay ahead of the real clock.
        set_clock_of_steps(monkeypatch, lambda: time.monotonic() + 100 * bool(sent(server)))
        server.faults = Faults(server, Fault.DROP)
        assert (await call(client.update, "k", increment)).value == b"1"


async def test_an_update_that_keeps_the_value_has_no_unknown_outcome():
    async with ToyServer() as server, await connect(server.url) as client:
        await client.set("k", "7")
        server.faults = Faults(server, Fault.SWALLOW)
        assert (await client.update("k", lambda old: old)).value == b"7"


async def test_a_lost_read_of_an_update_is_repeated():
    async with ToyServer() as server, await connect(server.url) as client:
        server.faults[Read] = Fault.DROP
        updating = asyncio.create_task(client.update("k", increment))
        while not sent(server, Read):
            await server.arrival(len(server.received) + 1)
        server.faults.clear()
        assert (await updating).value == b"1"


async def test_a_recorded_conflict_does_not_block_an_update_of_a_key_that_is_absent_again():
    def change(_):
        if next(calls) == 0:
            server.store.apply(Set(b"k", b"other"))
        return "mine"

    calls = itertools.count()
    async with ToyServer() as server, await connect(server.url) as client:
        server.faults = Faults(server, None, afterwards=lambda: server.store.apply(Expire(b"k", 0)))
        assert (await client.update("k", change, once="o")).value == b"mine"


# Prefixes


@kinds
async def test_a_prefix_is_read_again_until_its_pages_are_one_state(kind, monkeypatch):
    def note(command):
        ToyServer.note(server, command)
        if isinstance(command, ReadPrefix) and command.after and next(changes):
            server.store.apply(MSet(((b"p/00000", b"1"), (b"p/01000", b"1"))))

    async with ToyServer() as server, opened(kind, server.url) as client:
        fill(server, 1001)
        server.note, changes = note, iter([True, False])
        items = await call(client.read_prefix, "p/")
        assert [item.key for item in items] == [f"p/{n:05}" for n in range(1001)]
        assert items[0].value == items[-1].value == b"1"
        changes = itertools.repeat(True)
        set_clock_of_steps(monkeypatch, itertools.count(0, 20).__next__)
        with pytest.raises(errors.CallTimeoutError, match="kept changing"):
            await call(client.read_prefix, "p/")


@pytest.mark.parametrize("kind", ["asyncio", "blocking pool"])
async def test_a_prefix_of_more_than_10_000_keys_is_read_only_in_pages(kind):
    async with ToyServer() as server, opened(kind, server.url) as client:
        fill(server, 10_000)
        assert len(await call(client.read_prefix, "p/")) == 10_000
        await call(client.set, "p/z", "")
        with pytest.raises(errors.QuotaExceededError, match="read_prefix_page"):
            await call(client.read_prefix, "p/")
        page = await call(client.read_prefix_page, "p/", after="p/09998", count=1)
        assert (page.items[0].key, page.has_more, page.tag) == ("p/09999", True, None)
