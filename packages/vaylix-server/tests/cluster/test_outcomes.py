"""Followers and clients find out what became of their writes, in simulated clusters.

Writes are increments, so a repeat shows. `VAYLIX_CLUSTER_SEEDS=500` tries more seeds.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from contextlib import suppress

import pytest

from support.simulated_cluster import simulate
from support.simulated_forwarding import Connection, Serving, codes, now, request_id, served
from vaylix_protocol import ErrorReply
from vaylix_replication.messages import Append
from vaylix_server.cluster.messages import Forward, ForwardReply
from vaylix_server.cluster.origins import Origins
from vaylix_server.state import outcomes
from vaylix_server.state.outcomes import (
    CACHE_SECONDS,
    TOO_LARGE,
    ClosedOrigins,
    OutcomeCache,
    Question,
)
from vaylix_storage import Answer
from vaylix_storage.commands import DbSize, Get, GetDel, Incr, Set

SMALL_CACHE = 8000


def nothing(_name, _message) -> bool:
    return False


def replies(_name, message) -> bool:
    return isinstance(message, ForwardReply)


def isolate(world, node) -> None:
    others = [name for name in world.names if name != node.name]
    world.cut = {way for name in others for way in ((node.name, name), (name, node.name))}


async def count_at(node) -> int:
    (value,) = await Connection(node).ask(Get(b"k"))
    return 0 if value is Answer.NOT_FOUND else int(value)


# A follower


def test_a_follower_answers_an_applied_run_from_its_log_and_sends_the_rest_again() -> None:
    async def scenario(_world, serving, leader, follower, _third):
        connection, serving.drops = Connection(follower), replies
        applied = connection.ask(Get(b"k"), DbSize(), Incr(b"k"), Get(b"k"))
        await asyncio.sleep(0.05)
        serving.drops = lambda _name, _message: True
        lost = connection.ask(Incr(b"k"))
        await asyncio.sleep(0.01)
        leader.crash()
        serving.drops = nothing
        assert codes(await applied, await lost) == [Answer.NOT_FOUND, "SRV-037", 1, b"1", 2]

    served(scenario, ack_timeout_seconds=30)


def test_a_follower_does_not_wait_for_a_leader_that_is_cut_off() -> None:
    async def scenario(world, _serving, leader, *followers):
        isolate(world, leader)
        writes = asyncio.gather(*(Connection(each).ask(Incr(b"k")) for each in followers))
        for _ in range(3000):
            if any(each.driver.status.is_active_leader for each in followers):
                break
            await asyncio.sleep(0.01)
        elected = now()
        assert sorted(codes(*await writes)) == [1, 2]
        assert now() - elected < 0.5

    served(scenario, ack_timeout_seconds=30)


def test_a_follower_acknowledges_nothing_from_its_log_that_the_ack_mode_would_hold_back() -> None:
    async def scenario(world, _serving, leader, follower, third):
        world.drops = lambda name, message: name == third.name and isinstance(message, Append)
        write = Connection(follower).ask(Incr(b"k"))
        await asyncio.sleep(0.5)
        leader.crash()
        world.drops = nothing
        assert codes(await write) == ["SRV-035"]

    served(scenario, ack_mode="all", ack_timeout_seconds=30)


@pytest.mark.parametrize("is_sent", [False, True])
@pytest.mark.parametrize("position", [0, 1], ids=["leader", "follower"])
def test_a_run_is_answered_at_its_deadline_and_others_wait_on(position, is_sent) -> None:
    async def scenario(world, _serving, *nodes):
        node = nodes[position]
        isolate(world, node)
        await asyncio.sleep(0 if is_sent else 10)
        began, patient = now(), Connection(node).ask(Incr(b"other"))
        connection = Connection(node)
        runs = [connection.ask(each, deadline=began + 1) for each in (Incr(b"k"), Get(b"k"))]
        assert codes(*await asyncio.gather(*runs)) == [
            "SRV-035" if is_sent else "SRV-037",
            "SRV-037",
        ]
        assert 1 <= now() - began < 1.2
        await asyncio.sleep(10)
        world.cut = set()
        assert await patient == [1]
        assert await count_at(node) == 0

    served(scenario, ack_timeout_seconds=60)


# A client


def test_each_node_tells_the_results_of_an_origin_to_its_user_only() -> None:
    async def scenario(_world, _serving, *nodes):
        for node in nodes:
            connection, key = Connection(node, recovers=True), node.name.encode()
            # In the same batch, without an origin.
            beside = Connection(node).ask(Get(key), Incr(b"other"))
            await asyncio.gather(beside, connection.ask(Get(key), DbSize(), Incr(key)))
            for judge in nodes:
                found = await connection.recover_at(judge)
                assert found == {request_id(0): Answer.NOT_FOUND, request_id(2): 1}
            assert isinstance(await connection.recover_at(node, user="other"), ErrorReply)
            foreign = await node.origins.recover(Question(bytes(16), request_id(0)), "")
            assert "another cluster" in foreign.message

    served(scenario)


def test_the_cache_keeps_the_source_of_a_large_result_and_nothing_beyond_its_bounds() -> None:
    async def scenario(_world, _serving, leader, follower, _third):
        connection = Connection(leader, recovers=True)
        await connection.ask(Set(b"k", bytes(SMALL_CACHE // 2)))
        await connection.ask(GetDel(b"k"), Incr(b"k"))
        found = await connection.recover_at(follower)
        assert found == {request_id(0): Answer.OK, request_id(1): TOO_LARGE, request_id(2): 1}
        await evict(leader)
        cache = follower.machine.outcomes
        assert SMALL_CACHE / 2 < cache.size_bytes <= SMALL_CACHE
        await asyncio.sleep(CACHE_SECONDS + 1)
        cache.expire()
        assert cache.size_bytes == 0

    served(scenario, SMALL_CACHE)


@pytest.mark.parametrize("has_written", [False, True])
def test_a_connection_that_was_idle_for_longer_than_the_cache_reaches_recovers(has_written) -> None:
    async def scenario(_world, _serving, leader, follower, _third):
        connection = Connection(leader, recovers=True)
        if has_written:
            await connection.ask(Incr(b"earlier"))
        await evict(leader)
        first = connection.request_count
        await connection.ask(Incr(b"k"))
        assert await connection.recover_at(follower, first) == {request_id(first): 1}
        await evict(leader)
        assert "too small" in (await connection.recover_at(follower, first)).message
        assert await connection.recover_at(follower, first + 1) == {}

    served(scenario, SMALL_CACHE)


def test_beyond_the_bound_of_evicted_origins_only_a_later_position_or_write_helps(monkeypatch):
    async def scenario(_world, _serving, leader, follower, _third):
        forgotten, writer = Connection(leader, recovers=True), Connection(leader, recovers=True)
        await forgotten.ask(Incr(b"k"))
        await evict(leader)
        later = Connection(leader, recovers=True)
        await writer.ask(Incr(b"k"))
        assert isinstance(await forgotten.recover_at(follower), ErrorReply)
        assert await later.recover_at(follower) == await writer.recover_at(follower, 1) == {}

    monkeypatch.setattr(outcomes, "EVICTED_ORIGINS_MAX", 2)
    served(scenario, SMALL_CACHE)


def test_large_results_of_one_client_leave_the_cache_before_the_outcomes_of_others() -> None:
    async def scenario(_world, _serving, leader, follower, _third):
        counter, reader = Connection(leader, recovers=True), Connection(leader, recovers=True)
        value = bytes(8000)
        await counter.ask(Set(b"large", value), Incr(b"k"))
        for _ in range(40):
            await reader.ask(Get(b"large"), Incr(b"other"))
        assert await counter.recover_at(follower, 1) == {request_id(1): 1}
        found = list((await reader.recover_at(follower)).values())
        assert (found[:2], found[-2:]) == ([TOO_LARGE, 1], [value, 40])
        assert follower.machine.outcomes.size_bytes <= 10 * SMALL_CACHE

    served(scenario, 10 * SMALL_CACHE)


def test_recoveries_that_arrive_together_share_one_pass_over_the_cache(monkeypatch) -> None:
    passes, search = [], OutcomeCache.search
    monkeypatch.setattr(outcomes, "_SEARCH_BATCHES", 1)
    monkeypatch.setattr(OutcomeCache, "search", lambda *all_: passes.append(1) or search(*all_))

    async def scenario(_world, _serving, leader, _follower, _third):
        connections = [Connection(leader, recovers=True) for _ in range(200)]
        counts = []
        for part in (connections[:100], connections[100:]):
            counts += await asyncio.gather(*(each.ask(Incr(b"k")) for each in part))
        found = await asyncio.gather(*(each.recover_at(leader) for each in connections))
        assert found == [{request_id(0): count} for (count,) in counts]
        assert len(passes) == 1

    served(scenario)


def test_a_connection_from_before_the_bootstrap_recovers() -> None:
    async def scenario(_world, _serving, leader, follower, _third):
        connection = Connection(leader, recovers=True)
        connection.origin = Origins(leader.machine, None, lambda: "").new()
        await connection.ask(Incr(b"k"))
        assert await connection.recover_at(follower) == {request_id(0): 1}

    served(scenario)


def test_no_run_of_an_origin_is_applied_behind_one_that_the_leader_could_not_check() -> None:
    async def scenario(_world, _serving, leader, follower, _third):
        connection = Connection(follower, recovers=True)
        # As after a restart of the leader, while the follower lags.
        leader.machine.outcomes.closed.forget_until(follower.machine.last_applied + 1)
        assert codes(await connection.ask(Incr(b"k"))) == ["SRV-035"]
        assert await Connection(follower).ask(Incr(b"k")) == [1]
        assert codes(await connection.ask(Incr(b"k"))) == ["SRV-035"]

    served(scenario)


def test_a_deposed_leader_keeps_no_forwarded_run_for_a_later_term() -> None:
    async def scenario(world, _serving, leader, follower, third):
        world.drops = lambda name, message: name == leader.name and isinstance(message, Append)
        leader.driver.transfer_to(third.name)
        third.sync_seconds = 0.02
        write = Connection(follower).ask(Incr(b"k"))
        await asyncio.sleep(0.01)
        assert leader.path._gatherer.command_count == 1
        await leader.driver.is_following.wait()
        await asyncio.sleep(0.0001)
        assert leader.path._gatherer.command_count == 0
        assert await write == [1]

    served(scenario)


async def evict(leader) -> None:
    for _ in range(50):
        await Connection(leader, recovers=True).ask(Incr(b"other"))


async def complete(connection, judge) -> None:
    """Do as a client whose increment has no reply."""
    if await connection.recover_at(judge) == {}:
        await Connection(judge).ask(Incr(b"k"))


async def write_arrives_behind_its_close(_world, serving, leader, follower, third):
    connection = Connection(follower, recovers=True)
    serving.drops = lambda _name, message: isinstance(message, Forward)
    connection.ask(Incr(b"k"))
    await complete(connection, leader)
    # Beyond the bound of closed origins.
    for _ in range(outcomes.CLOSED_ORIGINS_MAX):
        await Connection(third, recovers=True).recover_at(leader)
    serving.drops = nothing


async def node_sends_it_to_the_next_leader(world, serving, leader, follower, third):
    connection = Connection(follower, recovers=True)
    serving.drops = lambda name, _message: name == leader.name
    connection.ask(Incr(b"k"))
    await complete(connection, leader)
    leader.driver.transfer_to(third.name)
    await world.heal()


async def judge_has_evicted_it(_world, _serving, leader, follower, _third):
    connection = Connection(leader, recovers=True)
    await connection.ask(Incr(b"k"))
    await evict(leader)
    await complete(connection, follower)


async def follower_has_evicted_it(_world, serving, leader, follower, third):
    serving.drops = replies
    Connection(follower).ask(Incr(b"k"))
    await evict(leader)
    leader.driver.transfer_to(third.name)


async def judge_lags(world, _serving, leader, follower, _third):
    world.drops = lambda name, message: (
        name == follower.name and isinstance(message, Append) and bool(message.batches)
    )
    connection = Connection(leader, recovers=True)
    await connection.ask(Incr(b"k"))
    await complete(connection, follower)
    world.drops = nothing


async def judge_gets_a_snapshot(world, _serving, leader, follower, _third):
    isolate(world, follower)
    connection = Connection(leader, recovers=True)
    await connection.ask(Incr(b"k"))
    for _ in range(3):
        for _ in range(10):
            await leader.ask(Set(b"filler", os.urandom(3000)))
        await leader.take_snapshot()
    await world.heal()
    assert world.installed_snapshots
    await complete(connection, follower)


def judges_an_open_origin(monkeypatch, _nodes) -> None:
    monkeypatch.setattr(ClosedOrigins, "is_open", lambda *_: True)


def forgets_a_close_unnoticed(monkeypatch, _nodes) -> None:
    monkeypatch.setattr(ClosedOrigins, "forget_until", lambda *_: None)


def only_the_leader_knows_a_close(monkeypatch, nodes) -> None:
    for node in nodes[1:]:
        monkeypatch.setattr(node.machine.outcomes.closed, "add", lambda *_: None)


def takes_a_loss_for_not_applied(monkeypatch, _nodes) -> None:
    monkeypatch.setattr(OutcomeCache, "covers", lambda *_: True)
    monkeypatch.setattr(OutcomeCache, "_has_lost_none_of", lambda *_: True)


def judges_before_it_is_current(monkeypatch, _nodes) -> None:
    monkeypatch.setattr(Origins, "_wait_until_current", lambda _: asyncio.sleep(0))


@pytest.mark.parametrize("is_planted", [False, True], ids=["sound", "planted"])
@pytest.mark.parametrize(
    ("events", "plant"),
    [
        (write_arrives_behind_its_close, judges_an_open_origin),
        (write_arrives_behind_its_close, forgets_a_close_unnoticed),
        (node_sends_it_to_the_next_leader, only_the_leader_knows_a_close),
        (judge_has_evicted_it, takes_a_loss_for_not_applied),
        (follower_has_evicted_it, takes_a_loss_for_not_applied),
        (judge_gets_a_snapshot, takes_a_loss_for_not_applied),
        (judge_lags, judges_before_it_is_current),
    ],
)
def test_a_write_is_applied_twice_only_with_a_planted_bug(monkeypatch, events, plant, is_planted):
    async def scenario(world, serving, *nodes):
        if is_planted:
            plant(monkeypatch, nodes)
        await events(world, serving, *nodes)
        await asyncio.sleep(3)
        assert await count_at(nodes[2]) == 1 + is_planted

    monkeypatch.setattr(outcomes, "CLOSED_ORIGINS_MAX", 2)
    served(scenario, SMALL_CACHE)


# Random faults


class Counting:
    """Clients that increment one counter, often leave their node, and ask any other one."""

    def __init__(self, world) -> None:
        self._world = world
        self._chance = random.Random(f"{world.seed} counting")
        # Value, begin and end of each increment with a result.
        self._results: list[tuple[int, float, float]] = []
        # Each increment also has a key of its own. These have the outcome "applied once".
        self._certain: dict[bytes, bool] = {}
        self.counts = Counter()

    async def client(self) -> None:
        while not self._world.is_over:
            await asyncio.sleep(self._chance.expovariate(10))
            key, began = b"own:%d" % len(self._certain), now()
            self._certain[key] = False
            if (value := await self._increment(key)) is not None:
                self._certain[key] = True
                self._results.append((value, began, now()))

    async def _node(self):
        while True:
            node = self._chance.choice(list(self._world.nodes.values()))
            if node.driver is not None and node.machine.semantics_version:
                return node
            await asyncio.sleep(0.05)

    async def _increment(self, key: bytes) -> int | None:
        while True:
            connection = Connection(await self._node(), recovers=True)
            answer = connection.ask(Incr(b"k"), Incr(key))
            await asyncio.wait([answer], timeout=self._chance.choice((0, 0.003, 0.5)))
            if answer.done() and isinstance(answer.result()[0], int):
                return answer.result()[0]
            found = await self._recover(connection)
            self.counts["unknown" if found is None else "applied" if found else "repeated"] += 1
            if found != {}:
                return found and found[request_id(0)]

    async def _recover(self, connection):
        for _ in range(10):
            judge = await self._node()
            with suppress(TimeoutError):
                found = await asyncio.wait_for(connection.recover_at(judge), 0.5)
                if isinstance(found, dict):
                    return found
        return None

    def check(self) -> None:
        keyspace = self._world.members[0].machine.keyspace
        for key, is_certain in self._certain.items():
            assert keyspace.get(key, 0) in {None, b"1"}, "applied twice"
            assert keyspace.get(key, 0) or not is_certain, "an acknowledged write is missing"
        previous, latest_begin = 0, 0.0
        for value, began, ended in sorted(self._results):
            assert value > previous, "two increments have one result"
            assert ended >= latest_begin, "the history has no order"
            previous, latest_begin = value, max(latest_begin, began)


def count_under_faults(seed: int) -> Counter:
    async def scenario(world):
        Serving(world, SMALL_CACHE if seed % 2 else 100 * SMALL_CACHE)
        world.counting = counting = Counting(world)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(6):
                tasks.create_task(counting.client())
            tasks.create_task(world.inject_faults())
            tasks.create_task(world.pause_and_report())
            await asyncio.sleep(30)
            await world.heal()
        await asyncio.sleep(6)
        await world.heal()
        counting.check()

    return simulate(scenario, seed=seed, count=3 if seed % 3 else 5).counting.counts


@pytest.mark.long
def test_clients_that_recover_count_exactly_under_random_faults() -> None:
    seeds = range(int(os.environ.get("VAYLIX_CLUSTER_SEEDS", "4")))
    counts = sum(map(count_under_faults, seeds), Counter())
    assert min(counts["applied"], counts["repeated"]) > 20, counts


@pytest.mark.long
@pytest.mark.parametrize("plant", [judges_an_open_origin, takes_a_loss_for_not_applied])
def test_random_faults_find_a_planted_bug(monkeypatch, plant) -> None:
    plant(monkeypatch, ())
    with pytest.raises(AssertionError, match="applied twice"):
        list(map(count_under_faults, range(1, 40, 2)))
