"""The waiters of a lock get it in the order of their arrival, and none is forgotten."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from support.local_cluster import until
from vaylix_protocol import Capabilities, Changed
from vaylix_protocol.consul_keys import TICKET_MARK
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory
from vaylix_server.waits import lock_offers
from vaylix_server.write.acquires import make_fail
from vaylix_server.write.run import Run
from vaylix_server.write.sources import source_of
from vaylix_storage import commands

KEY = b"job"
PASSWORD = "Meadow-House-42"
RELEASE = vtp.Del((KEY,))
TICKETS = vtp.ConnectionSettings(capabilities=Capabilities.ALL | Capabilities.LOCK_TICKETS)
NO_TICKETS = vtp.ConnectionSettings(capabilities=Capabilities.ALL | Capabilities.LOCK_TURNS)


def take(ticket: int = 0, key: bytes = KEY) -> vtp.Set:
    owner = f"{TICKET_MARK}{ticket:016x}" if ticket else "0" * 32
    return vtp.Set(key, f"{owner}:".encode(), expiration=vtp.Expiration(vtp.TimeUnit.SECONDS, 3600))


def acquire(ticket: int = 0) -> vtp.Atomic:
    return vtp.Atomic((vtp.RevisionGuard(KEY, 0),), (take(ticket),))


def until_free(ticket: int, key: bytes = KEY) -> vtp.Selector:
    return vtp.Selector(key, vtp.Tag(ticket, vtp.UNTIL_FREE))


class Waiters:
    """A server, the connection of a holder, and a connection for each WAIT."""

    def __init__(self, server, holder) -> None:
        self.server = server
        self.services = server.server.services
        self.holder = holder
        self.connections = {}
        self.replies = {}

    async def send(self, name, command, settings=TICKETS) -> None:
        if name not in self.connections:
            self.connections[name] = await self.server.handshake(settings)
        self.connections[name].send(command)
        self.replies[name] = asyncio.ensure_future(self.connections[name].receive())
        await self.settle()

    async def add(self, *tickets: int) -> None:
        for ticket in tickets:
            await self.send(ticket, vtp.Wait(vtp.WAIT_MS_MAX, (until_free(ticket),)))

    async def settle(self) -> None:
        """Return when the server has compared all that was due."""
        for _ in range(2):
            await self.holder.ask(vtp.Wait(0, (vtp.Selector(b"other", vtp.Tag(0, 0)),)))

    async def answered(self, *writes) -> dict:
        """Write, and return the replies that have come since the last call."""
        for write in writes:
            await self.holder.ask(write)
        await self.settle()
        done = [name for name, reply in self.replies.items() if reply.done()]
        return {name: self.replies.pop(name).result() for name in done}

    async def called(self, *writes) -> list:
        replies = await self.answered(*writes)
        assert all(each == Changed((0,)) for each in replies.values())
        return list(replies)

    async def acquires(self, ticket: int) -> bool:
        return (await self.holder.ask(acquire(ticket))).succeeded

    async def is_free(self, ticket: int) -> bool:
        return await self.holder.ask(vtp.Wait(0, (until_free(ticket),))) == Changed((0,))

    def end_offer(self) -> float:
        """Let the time of the present offer pass, and return it in multiples of the shortest."""
        offers = self.services.waits.source._offers
        queue = offers._queues[KEY]
        seconds = queue.timer.when() - asyncio.get_running_loop().time()
        offers._expire_offer(queue)
        return round(seconds / lock_offers.OFFER_SECONDS)

    async def release(self) -> vtp.Atomic:
        revision = (await self.holder.ask(vtp.Read((KEY,)))).items[0].revision
        return vtp.Atomic((vtp.RevisionGuard(KEY, revision),), (RELEASE,))

    async def begin_release(self) -> None:
        await self.send("release", await self.release())


@pytest.fixture(autouse=True)
def no_time_limits(monkeypatch) -> None:
    for name in ("OFFER_SECONDS", "PRESENT_SECONDS", "KEPT_SECONDS", "RELEASE_WAIT_SECONDS"):
        monkeypatch.setattr(lock_offers, name, 3600.0)
    monkeypatch.setattr(lock_offers, "OFFER_SECONDS_MAX", 36_000.0)


@asynccontextmanager
async def held_lock(tmp_path, *tickets):
    async with serve_in_memory(tmp_path, Settings(disable_auth=True)) as server:
        waiters = Waiters(server, await server.handshake(TICKETS))
        await waiters.holder.ask(take())
        await waiters.add(*tickets)
        yield waiters
        for reply in waiters.replies.values():
            reply.cancel()


async def test_each_release_calls_the_waiter_that_has_arrived_first(tmp_path) -> None:
    async with held_lock(tmp_path, 3, 1, 2) as waiters:
        for ticket in (3, 1, 2):
            assert await waiters.called(RELEASE) == [ticket]
            assert await waiters.called(acquire(ticket)) == []


async def test_a_waiter_keeps_its_place_and_its_offer_between_two_waits(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        assert await waiters.holder.ask(vtp.Wait(1, (until_free(1),))) == Changed(())
        await waiters.add(2)
        assert await waiters.called(RELEASE) == []
        assert await waiters.is_free(1)


async def test_an_acquire_without_an_offer_fails_on_a_free_lock_and_queues(tmp_path) -> None:
    async with held_lock(tmp_path, 1) as waiters:
        assert await waiters.called(RELEASE) == [1]
        result = await waiters.holder.ask(acquire(2))
        assert (result.succeeded, result.items[0].value) == (False, None)
        await waiters.add(3, 2)
        assert await waiters.acquires(1)
        assert await waiters.called(RELEASE) == [2]


async def test_an_acquire_that_follows_the_release_in_its_pipeline_overtakes_nobody(tmp_path):
    async with held_lock(tmp_path, 1) as waiters:
        replies = await waiters.holder.ask_all([RELEASE, vtp.Get(KEY), acquire(2)])
        assert not replies[2].succeeded
        assert await waiters.called() == [1]


def test_an_acquire_that_is_made_to_fail_counts_as_logged_and_reserves_nothing() -> None:
    atomic = commands.Atomic((commands.RevisionGuard(KEY, 0),), (commands.Set(KEY, b""),))
    run = Run(None, None)
    run.add_read(b"1", commands.Get(KEY))
    run.add_write(b"2", commands.Bounded(atomic, 1000), 30)
    source, run.reservation_id = source_of(run, 0), 7
    make_fail(run, atomic, KEY)
    assert run.logged[0].command != atomic
    assert (source_of(run, 0), run.reservation_id) == (source, 0)


async def test_a_holder_changes_its_value_while_others_wait(tmp_path) -> None:
    async with held_lock(tmp_path, 1) as waiters:
        guard = vtp.RevisionGuard(
            KEY, (await waiters.holder.ask(vtp.Atomic((), (take(2),)))).revision
        )
        assert (await waiters.holder.ask(vtp.Atomic((guard,), (take(2),)))).succeeded


@pytest.mark.parametrize("write", [vtp.Clear(), vtp.Rename(KEY, b"elsewhere")])
async def test_any_removal_of_the_key_is_a_release(tmp_path, write) -> None:
    async with held_lock(tmp_path, 1, 2) as waiters:
        assert await waiters.called(write) == [1]


async def test_an_expiry_is_a_release(tmp_path) -> None:
    async with held_lock(tmp_path, 1, 2) as waiters:
        await waiters.holder.ask(vtp.Atomic((), (vtp.ExpireMs(KEY, 10),)))
        await waiters.replies[1]
        assert await waiters.called() == [1]


async def test_a_value_that_is_no_lock_is_reported_to_all(tmp_path) -> None:
    async with held_lock(tmp_path, 1, 2, 3) as waiters:
        assert await waiters.called(vtp.Set(KEY, b"data")) == [1, 2, 3]
        assert await waiters.is_free(4)


async def test_a_lock_without_an_expiry_is_held(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.holder.ask(vtp.Persist(KEY))
        assert not await waiters.is_free(1)


async def test_a_lock_that_is_retaken_within_a_batch_calls_no_waiter(tmp_path) -> None:
    async with held_lock(tmp_path, 1, 2) as waiters:
        assert await waiters.called(vtp.Atomic((), (RELEASE, take()))) == []
        assert await waiters.called(RELEASE) == [1]


async def test_a_lock_that_is_taken_and_released_within_a_batch_calls_the_next(tmp_path) -> None:
    async with held_lock(tmp_path, 1, 2, 3) as waiters:
        assert await waiters.called(RELEASE) == [1]
        assert await waiters.called(vtp.Atomic((), (take(1), RELEASE))) == [2]


async def test_a_waiter_that_has_left_gets_no_offer_and_refuses_no_acquire(tmp_path) -> None:
    async with held_lock(tmp_path, 1, 2, 3) as waiters:
        waiters.replies.pop(1).cancel()
        waiters.connections[1].transport.close()
        waiters.connections[2].send(vtp.Ping())
        assert await waiters.answered() == {2: Changed(())}
        assert await waiters.called(RELEASE, acquire(3), RELEASE) == [3]
        assert await waiters.acquires(4)


async def test_each_frozen_waiter_costs_one_offer_once(tmp_path) -> None:
    async with held_lock(tmp_path, 1, 2, 3, 4) as waiters:
        assert await waiters.called(RELEASE) == [1]
        for ticket in (2, 3):
            assert waiters.end_offer() == 1
            assert await waiters.called() == [ticket]
        assert await waiters.called(acquire(3), RELEASE) == [4]


async def test_a_slow_waiter_keeps_its_place_and_gets_longer_offers_up_to_a_bound(tmp_path) -> None:
    async with held_lock(tmp_path, 1) as waiters:
        for ticket, length in enumerate((1, 2, 4, 8, 10, 10), 2):
            await waiters.add(ticket)
            assert await waiters.called(RELEASE) == [1]
            assert waiters.end_offer() == length
            assert not await waiters.acquires(1)
            assert await waiters.called(acquire(ticket)) == [ticket]
            await waiters.add(1)


async def test_an_offer_ends_by_itself_and_an_unused_queue_is_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(lock_offers, "OFFER_SECONDS", 0.01)
    monkeypatch.setattr(lock_offers, "KEPT_SECONDS", 0.0)
    async with held_lock(tmp_path, 1, 2) as waiters:
        await waiters.holder.ask(RELEASE)
        assert await waiters.replies[2] == Changed((0,))

        async def costs_writes_nothing() -> bool:
            return not waiters.services.write_path.reservations.is_active

        await until(costs_writes_nothing)
        assert not waiters.services.waits.source._watches


async def test_a_release_and_the_next_acquire_share_one_batch(tmp_path) -> None:
    async with held_lock(tmp_path, 1, 2) as waiters:
        await waiters.begin_release()
        assert await waiters.called() == [1]
        result = await waiters.holder.ask(acquire(1))
        release = await waiters.replies.pop("release")
        assert (result.succeeded, release.succeeded, release.now_ms) == (True, True, result.now_ms)
        assert await waiters.called() == []


async def test_an_acquire_does_not_overtake_a_release_that_is_held_behind_another(tmp_path):
    async with held_lock(tmp_path, 1) as waiters:
        taken = await waiters.holder.ask(vtp.Atomic((), (take(key=b"second"),)))
        await waiters.send(2, vtp.Wait(vtp.WAIT_MS_MAX, (until_free(2, b"second"),)))
        guard = vtp.RevisionGuard(b"second", taken.revision)
        await waiters.send("both", vtp.Atomic((guard,), (vtp.Del((b"second",)),)))
        waiters.connections["both"].send(await waiters.release())
        assert set(await waiters.called()) == {1, 2}
        assert await waiters.acquires(1)


async def test_a_waiter_whose_acquire_has_failed_is_called_again_in_the_same_offer(tmp_path):
    failing = vtp.Atomic((vtp.RevisionGuard(KEY, 99),), (take(1),))
    async with held_lock(tmp_path, 1, 2) as waiters:
        assert await waiters.called(RELEASE, failing) == [1]
        timer = waiters.services.waits.source._offers._queues[KEY].timer
        assert await waiters.is_free(1)
        assert await waiters.called(failing) == []
        assert not timer.cancelled()


async def test_a_release_does_not_wait_for_a_slow_waiter(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(lock_offers, "RELEASE_WAIT_SECONDS", 0.001)
    async with held_lock(tmp_path, 1, 2) as waiters:
        await waiters.begin_release()
        assert (await waiters.replies.pop("release")).succeeded
        assert await waiters.called(acquire(1)) == [1]


async def test_an_outsider_does_not_pass_together_with_a_release(tmp_path) -> None:
    async with held_lock(tmp_path, 1) as waiters:
        await waiters.begin_release()
        await waiters.send("outsider", acquire())
        assert await waiters.acquires(1)
        assert not (await waiters.replies["outsider"]).succeeded


async def test_a_renewal_just_before_the_release_ends_no_offer(tmp_path) -> None:
    async with held_lock(tmp_path, 1, 2) as waiters:
        revision = (await waiters.holder.ask(vtp.Read((KEY,)))).items[0].revision
        guards = (vtp.RevisionGuard(KEY, revision),)
        holder = await waiters.server.handshake()
        holder.send(vtp.Atomic(guards, (vtp.ExpireMs(KEY, 7_200_000),)))
        await waiters.send("release", vtp.Atomic(guards, (RELEASE,)))
        assert await waiters.called() == [1]
        assert await waiters.acquires(1)


async def test_the_release_of_a_former_holder_calls_nobody(tmp_path) -> None:
    async with held_lock(tmp_path, 1) as waiters:
        assert await waiters.called(vtp.Atomic((vtp.RevisionGuard(KEY, 99),), (RELEASE,))) == []


async def test_an_acquire_without_a_ticket_fails_in_each_offer_and_delays_nothing(tmp_path) -> None:
    async with held_lock(tmp_path, 1, 2) as waiters:
        assert await waiters.called(RELEASE) == [1]
        for _ in range(2):
            replies = await waiters.holder.ask_all([acquire(), vtp.Set(b"unrelated", b"")])
            assert not replies[0].succeeded
            waiters.end_offer()
        assert await waiters.acquires(0)


async def test_a_guarded_write_that_takes_no_lock_does_not_fail_in_an_offer(tmp_path) -> None:
    async with held_lock(tmp_path, 1) as waiters:
        assert await waiters.called(RELEASE) == [1]
        write = vtp.Atomic((vtp.RevisionGuard(KEY, 0),), (vtp.Set(KEY, b"data"),))
        assert (await waiters.holder.ask(write)).succeeded


async def test_the_acquire_of_an_offer_overtakes_no_write_of_its_own_connection(tmp_path) -> None:
    async with held_lock(tmp_path, 1) as waiters:
        await waiters.holder.ask(take(key=b"second"))
        waiters.services.write_path.reservations.hold_back(b"second")
        assert await waiters.called(RELEASE) == [1]
        await waiters.send("both", vtp.Del((b"second",)))
        waiters.connections["both"].send(acquire(1))
        await waiters.replies["both"]
        assert (await waiters.connections["both"].receive()).succeeded


@pytest.mark.parametrize("outsider", [0, 9], ids=["without a ticket", "at a node without queues"])
async def test_outsiders_get_an_open_offer_and_a_loop_does_not(tmp_path, monkeypatch, outsider):
    monkeypatch.setattr(lock_offers, "OPEN_AFTER_OFFERS", 2)
    monkeypatch.setattr(lock_offers, "OPEN_AFTER_SECONDS", 0.0)
    async with held_lock(tmp_path, 1, 2, 3) as waiters:
        assert not await waiters.acquires(outsider)
        assert await waiters.called(RELEASE, acquire(1), RELEASE, acquire(2), RELEASE) == [1, 2]
        assert not await waiters.acquires(4)
        assert await waiters.acquires(outsider)
        assert await waiters.called(RELEASE) == [3]


async def test_a_ticket_that_no_node_reports_gets_an_open_offer_after_one_round(tmp_path) -> None:
    async with held_lock(tmp_path, 1, 2, 3) as waiters:
        for _ in range(2):
            assert not await waiters.acquires(9)
        assert await waiters.called(RELEASE, acquire(1), RELEASE, acquire(2), RELEASE) == [1, 2]
        assert await waiters.acquires(9)
        await waiters.add(4, 5)
        assert await waiters.called(RELEASE, acquire(3), RELEASE, acquire(4), RELEASE) == [3, 4, 5]


async def test_a_client_without_tickets_has_its_place_and_goes_to_the_back(tmp_path) -> None:
    wait = vtp.Wait(vtp.WAIT_MS_MAX, (until_free(1),))
    async with held_lock(tmp_path, 1) as waiters:
        for name in "ab":
            await waiters.send(name, wait, NO_TICKETS)
        await waiters.add(2)
        assert await waiters.called(RELEASE, acquire(1), RELEASE) == [1, "a"]
        assert not await waiters.acquires(3)
        assert await waiters.acquires(0)
        await waiters.send("a", wait)
        for name, ticket in (("b", 0), (2, 2), ("a", 0)):
            assert await waiters.called(RELEASE, acquire(ticket)) == [name]


async def test_a_client_without_tickets_is_absent_after_a_timeout_and_keeps_its_place(tmp_path):
    async with held_lock(tmp_path) as waiters:
        await waiters.send("old", vtp.Wait(1, (until_free(1),)), NO_TICKETS)
        assert await waiters.replies.pop("old") == Changed(())
        await waiters.add(2, 3)
        assert await waiters.called(RELEASE, acquire(2)) == [2]
        await waiters.send("old", vtp.Wait(vtp.WAIT_MS_MAX, (until_free(1),)))
        assert await waiters.called(RELEASE) == ["old"]


async def test_a_waiter_beyond_the_bound_has_no_place_and_gets_a_free_lock(tmp_path, monkeypatch):
    monkeypatch.setattr(lock_offers, "PLACES_MAX", 1)
    async with held_lock(tmp_path, 1) as waiters:
        await waiters.holder.ask(take(key=b"second"))
        await waiters.send(2, vtp.Wait(vtp.WAIT_MS_MAX, (until_free(2, b"second"),)))
        assert not await waiters.acquires(3)
        queues = waiters.services.waits.source._offers._queues
        assert {key: list(queue.places) for key, queue in queues.items()} == {KEY: [1]}
        await waiters.holder.ask(vtp.Del((b"second",)))
        assert await waiters.replies[2] == Changed((0,))


async def test_one_wait_has_its_own_offer_at_each_lock_and_still_watches(tmp_path) -> None:
    async with held_lock(tmp_path, 1) as waiters:
        await waiters.holder.ask(take(key=b"second"))
        watch = vtp.Selector(b"new", vtp.Tag(0, 0))
        await waiters.send(2, vtp.Wait(vtp.WAIT_MS_MAX, (until_free(2), until_free(2, b"second"))))
        await waiters.send(3, vtp.Wait(vtp.WAIT_MS_MAX, (until_free(3), watch)))
        answered = await waiters.answered(vtp.Del((KEY, b"second")), vtp.Set(b"new", b""))
        assert answered == {1: Changed((0,)), 2: Changed((1,)), 3: Changed((1,))}


@pytest.mark.parametrize("settings", [TICKETS, NO_TICKETS], ids=["ticket", "no ticket"])
async def test_only_a_user_who_may_write_the_key_can_wait_for_an_offer(tmp_path, settings) -> None:
    wait = vtp.Wait(vtp.WAIT_MS_MAX, (until_free(1),))
    async with serve_in_memory(tmp_path) as server:
        admin, ann = await server.login(), await server.handshake(settings)
        grants = [vtp.GrantPermission(name, "job", "r") for name in ("read", "write")]
        users = [vtp.CreateUser("ann", PASSWORD), vtp.CreateRole("r"), vtp.GrantRole("r", "ann")]
        await admin.ask_all([*users, *grants, take()])
        await ann.ask(vtp.Auth("ann", PASSWORD))
        ann.send(wait)

        async def waits() -> bool:
            return server.server.services.metrics.connections_waiting == 1

        await until(waits)
        await admin.ask(vtp.RevokePermission("write", "job", "r"))
        assert (await ann.receive()).code == (await ann.ask(wait)).code == "SRV-017"
        await admin.ask(RELEASE)
        assert (await admin.ask(acquire(2))).succeeded
