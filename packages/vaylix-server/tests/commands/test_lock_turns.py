"""The waiters of a lock are notified in turns that it is free, and none is forgotten."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

import vaylix_protocol as vtp
from support.local_cluster import until
from vaylix_protocol import Changed
from vaylix_server.settings import Settings
from vaylix_server.testing import serve_in_memory
from vaylix_server.waits import lock_turns

KEY = b"job"
LOCK = b"0" * 32 + b":"
TAKE = vtp.Set(KEY, LOCK, expiration=vtp.Expiration(vtp.TimeUnit.MILLISECONDS, 3_600_000))
RELEASE = vtp.Del((KEY,))
TURNS = vtp.ConnectionSettings(capabilities=vtp.Capabilities.ALL | vtp.Capabilities.LOCK_TURNS)


def until_free(position: int, key: bytes = KEY) -> vtp.Selector:
    return vtp.Selector(key, vtp.Tag(position, vtp.UNTIL_FREE))


class Waiters:
    """A server, the connection of a holder, and a connection for each WAIT."""

    def __init__(self, server, holder) -> None:
        self.server = server
        self.holder = holder
        self.connections = {}
        self.replies = {}

    async def add(self, name, *selectors: vtp.Selector) -> None:
        client = self.connections[name] = await self.server.handshake(TURNS)
        client.send(vtp.Wait(vtp.WAIT_MS_MAX, selectors))
        self.replies[name] = asyncio.ensure_future(client.receive())
        await self.settle()

    async def add_at(self, *positions: int) -> None:
        for position in positions:
            await self.add(position, until_free(position))

    async def settle(self) -> None:
        """Return when the server has compared all that was due."""
        for _ in range(2):
            await self.holder.ask(vtp.Wait(0, (vtp.Selector(b"other", vtp.Tag(0, 0)),)))

    async def notified(self, *writes) -> dict:
        """Write, and return the positions of the WAITs that were answered since the last call."""
        for write in writes:
            await self.holder.ask(write)
        await self.settle()
        done = [name for name, reply in self.replies.items() if reply.done()]
        return {name: self.replies.pop(name).result().positions for name in done}

    async def is_free(self, position: int) -> bool:
        return await self.holder.ask(vtp.Wait(0, (until_free(position),))) == Changed((0,))

    async def take(self) -> int:
        return (await self.holder.ask(vtp.Atomic((), (TAKE,)))).revision


@pytest.fixture(autouse=True)
def endless_turns(monkeypatch) -> None:
    monkeypatch.setattr(lock_turns, "TURN_SECONDS", 3600)


@asynccontextmanager
async def held_lock(tmp_path):
    async with serve_in_memory(tmp_path, Settings(disable_auth=True)) as server:
        waiters = Waiters(server, await server.handshake(TURNS))
        await waiters.take()
        yield waiters
        for reply in waiters.replies.values():
            reply.cancel()


async def test_each_release_notifies_the_waiter_with_the_lowest_revision(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.add_at(3, 1, 2)
        for position in (1, 2, 3):
            assert await waiters.notified(TAKE) == {}
            assert await waiters.notified(RELEASE) == {position: (0,)}


async def test_a_revision_from_before_the_data_was_replaced_goes_first(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.add_at(1, 2**63)
        assert list(await waiters.notified(RELEASE)) == [2**63]


@pytest.mark.parametrize("write", [vtp.Clear(), vtp.Rename(KEY, b"elsewhere")])
async def test_any_removal_of_the_key_is_a_release(tmp_path, write) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.add_at(1, 2)
        assert list(await waiters.notified(write)) == [1]


async def test_an_expiry_is_a_release(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.add_at(1, 2)
        await waiters.holder.ask(vtp.Atomic((), (vtp.ExpireMs(KEY, 10),)))
        await waiters.replies[1]
        assert list(await waiters.notified()) == [1]


async def test_a_value_that_is_no_lock_is_reported_to_all(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.add_at(1, 2, 3)
        assert list(await waiters.notified(vtp.Set(KEY, b"data"))) == [1, 2, 3]
        assert await waiters.is_free(4)


async def test_a_lock_without_an_expiry_is_held(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.holder.ask(vtp.Persist(KEY))
        assert not await waiters.is_free(1)


async def test_a_lock_that_is_retaken_within_a_batch_notifies_no_waiter(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.add_at(1, 2)
        assert await waiters.notified(vtp.Atomic((), (RELEASE, TAKE))) == {}
        assert list(await waiters.notified(RELEASE)) == [1]


async def test_a_lock_that_is_taken_and_released_within_a_batch_notifies_the_next(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.add_at(1, 2, 3)
        assert list(await waiters.notified(RELEASE)) == [1]
        assert list(await waiters.notified(vtp.Atomic((), (TAKE, RELEASE)))) == [2]


@pytest.mark.parametrize("positions", [(1,), (1, 3)], ids=["empty queue", "others wait"])
async def test_a_waiter_that_arrives_during_a_turn_gets_the_next(tmp_path, positions) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.add_at(*positions)
        assert list(await waiters.notified(RELEASE)) == [1]
        await waiters.add_at(2)
        assert await waiters.notified() == {}
        assert list(await waiters.notified(TAKE, RELEASE)) == [2]


async def test_a_turn_that_was_used_unseen_delays_no_waiter(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.add_at(1)
        await waiters.notified(RELEASE)
        await waiters.holder.ask_all([TAKE, RELEASE])
        assert await waiters.is_free(1)


async def test_a_waiter_that_has_left_gets_no_turn(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        await waiters.add_at(1, 2, 3)
        waiters.replies.pop(1).cancel()
        waiters.connections[1].transport.close()
        waiters.connections[2].send(vtp.Ping())
        assert await waiters.notified() == {2: ()}
        assert list(await waiters.notified(RELEASE)) == [3]


def manual_turns(monkeypatch):
    """Return a function that lets the time of the present turn pass."""
    loop, turns = asyncio.get_running_loop(), []
    call_later = loop.call_later

    def noting(seconds, callback, *arguments, **options):
        timer = call_later(seconds, callback, *arguments, **options)
        if seconds == lock_turns.TURN_SECONDS:
            turns.append((timer, callback, arguments))
        return timer

    def end_turn() -> None:
        ((timer, callback, arguments),) = [turn for turn in turns if not turn[0].cancelled()]
        timer.cancel()
        callback(*arguments)

    monkeypatch.setattr(loop, "call_later", noting)
    return end_turn


async def test_each_unused_turn_notifies_four_times_as_many(tmp_path, monkeypatch) -> None:
    async with held_lock(tmp_path) as waiters:
        end_turn = manual_turns(monkeypatch)
        token = await waiters.take()
        for number in range(24):
            await waiters.add(number, until_free(token))
        assert list(await waiters.notified(RELEASE)) == [0]
        for numbers in (range(1, 5), range(5, 21)):
            end_turn()
            assert list(await waiters.notified()) == list(numbers)
        # The waiters that have missed their turn delay no later handover.
        assert list(await waiters.notified(TAKE, RELEASE)) == [21]


async def test_a_waiter_is_notified_at_the_end_of_an_unused_turn(tmp_path, monkeypatch) -> None:
    async with held_lock(tmp_path) as waiters:
        monkeypatch.setattr(lock_turns, "TURN_SECONDS", 0.02)
        await waiters.add_at(1)
        await waiters.notified(RELEASE)
        await waiters.add_at(2)
        assert await waiters.replies[2] == Changed((0,))

        async def are_forgotten() -> bool:
            return not waiters.server.server.services.waits.source._turns._queues

        await until(are_forgotten)


async def test_one_wait_has_its_own_turn_at_each_lock_and_misses_no_watch(tmp_path) -> None:
    async with held_lock(tmp_path) as waiters:
        second = b"second"
        await waiters.holder.ask(vtp.Set(second, LOCK))
        watch = vtp.Selector(KEY, vtp.Tag(await waiters.take(), 1))
        await waiters.add_at(1)
        await waiters.add("locks", until_free(2), until_free(2, second))
        await waiters.add("lock and watch", until_free(3), watch)
        notified = await waiters.notified(vtp.Del((KEY, second)))
        assert notified == {1: (0,), "locks": (1,), "lock and watch": (1,)}
