"""The time of a cluster across failovers, restarts and wrong clocks, and without a leader."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from support.simulated_cluster import YEAR_MS, simulate
from vaylix_node.internal.members.clocks import ClockExchange
from vaylix_node.internal.network.wire import ClockReading
from vaylix_node.internal.raft.clock import ClusterClock
from vaylix_replication.messages import PreVote
from vaylix_storage import commands as log

LOCK = log.Set(b"lock", b"one", log.SetOptions(ttl_ms=30_000))
IS_HELD = log.Exists(b"lock")


async def begin(world):
    """Return the nodes, the leader first, after a start of all with clocks that agree."""
    for node in world.nodes.values():
        node.crash()
        set_clock(world, node, 0)
    await world.heal()
    return sorted(world.nodes.values(), key=lambda node: not node.driver.status.is_active_leader)


def set_clock(world, node, offset_ms: int) -> None:
    node.clock_offset_ms = world.offsets[node.name] = offset_ms


async def elect(world, node) -> None:
    """Let no other node win the next election."""
    world.drops = lambda _, message: isinstance(message, PreVote) and message.sender != node.name
    while not node.driver.status.is_active_leader:
        await asyncio.sleep(0.01)


async def sleep_until(moment: float) -> None:
    await asyncio.sleep(moment - now())


def now() -> float:
    return asyncio.get_running_loop().time()


def read_at(node, command):
    """Read as a session of a follower does."""
    return node.machine.keyspace.apply([command], node.path.read_time_ms(), want_results=True)[0]


@pytest.mark.medium
@pytest.mark.parametrize("offset_ms", [45_000, -45_000, YEAR_MS])
@pytest.mark.parametrize("how", ["transfer", "crash", "crash and restart of the successor"])
def test_a_lock_keeps_its_lifetime_when_all_other_clocks_differ_from_the_old_leader(
    offset_ms: int, how: str
) -> None:
    async def scenario(world):
        leader, successor, voter = await begin(world)
        set_clock(world, successor, offset_ms)
        set_clock(world, voter, offset_ms)
        taken_at = now()
        await leader.ask(LOCK)
        await asyncio.sleep(3)
        if how == "transfer":
            leader.driver.transfer_to(successor.name)
        else:
            leader.crash()
        if "restart" in how:
            world.drops = lambda _name, _message: True
            successor.crash()
            await asyncio.sleep(5)
            successor.start()
        await elect(world, successor)
        await sleep_until(taken_at + 29.6)
        assert await successor.ask(IS_HELD) == [True]
        await sleep_until(taken_at + 30.6)
        assert await successor.ask(IS_HELD) == [False], "the time without a leader counts"

    simulate(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("offset_ms", [3_000, -3_000])
def test_a_leader_slews_towards_the_median_clock_and_not_its_own(offset_ms: int) -> None:
    async def scenario(world):
        leader, *others = await begin(world)
        set_clock(world, leader, -10 * offset_ms)
        for node in others:
            set_clock(world, node, offset_ms)
        await asyncio.sleep(52)
        left_ms = others[0].driver.clock.offset_ms
        assert left_ms == pytest.approx(offset_ms * 5 / 6, abs=60), "1 % of 50 s"
        assert others[0].driver.clock.is_far_off
        await asyncio.sleep(260)
        assert others[0].driver.clock.offset_ms == pytest.approx(0, abs=60)
        assert [node.driver.clock.is_far_off for node in (leader, *others)] == [True, False, False]

    simulate(scenario)


@pytest.mark.parametrize(("offset_ms", "is_held"), [(45_000, False), (-45_000, True)])
def test_after_a_start_of_all_nodes_time_is_the_later_of_log_time_and_median_clock(
    offset_ms: int, *, is_held: bool
) -> None:
    async def scenario(world):
        first, *others = nodes = await begin(world)
        await first.ask(LOCK)
        logged_ms = first.machine.last_timestamp_ms
        for node in nodes:
            node.crash()
            set_clock(world, node, YEAR_MS if node is first else offset_ms)
        for node in nodes:
            node.start()
        await elect(world, first)
        assert await first.ask(IS_HELD) == [is_held]
        expected_ms = max(logged_ms, others[0].wall_ms())
        assert first.path.read_time_ms() == pytest.approx(expected_ms, abs=300)

    simulate(scenario)


@pytest.mark.parametrize("who", ["follower", "former leader", "restarted follower"])
def test_a_node_without_a_leader_hides_expired_keys_and_removes_none(who: str) -> None:
    async def scenario(world):
        nodes = await begin(world)
        leader, reader = nodes[0], nodes[who != "former leader"]
        await leader.ask(LOCK)
        await leader.ask(log.Incr(b"commits the lock everywhere"))
        await asyncio.sleep(1)
        await reader.take_snapshot()
        world.cut = {(reader.name, name) for name in world.names}
        world.cut |= {(name, reader.name) for name in world.names}
        await asyncio.sleep(10)
        if who == "restarted follower":
            reader.crash()
            reader.start()
        await asyncio.sleep(9.5)
        assert read_at(reader, log.Ttl(b"lock")) in {9, 10}
        (leader,) = (node for node in nodes if node.driver.status.is_active_leader)
        assert await leader.ask(log.Persist(b"lock")) == [True]
        await asyncio.sleep(11)
        assert read_at(reader, IS_HELD) is False
        assert await reader.ask(IS_HELD) != [True]
        reader.machine.keyspace.expire_step(reader.path.sweep_time_ms(), 100)
        await world.heal()
        assert read_at(reader, log.Get(b"lock")) == b"one"

    simulate(scenario)


def make_clock() -> tuple[ClusterClock, SimpleNamespace]:
    machine = SimpleNamespace(wall=1_000_000, elapsed=0)
    clock = ClusterClock(
        wall_ms=lambda: machine.wall + machine.elapsed, elapsed_ms=lambda: machine.elapsed
    )
    return clock, machine


def test_a_time_heard_long_ago_does_not_undo_the_slewing_since() -> None:
    """The only voter that has heard a time was cut off while the leader slewed back by 40 s."""
    clock, _ = make_clock()
    clock.hear(1, 1_000_000_000 - 4_000_000 + 40_000, 4_000_000)
    clock.observe("a", 1_000_000_000)
    clock.observe("b", 1_000_000_000)
    assert clock.lead(2, 1_000_000_000 - 1_000).now() == pytest.approx(1_000_000_000, abs=20)


def test_the_time_of_reads_does_not_go_back_when_a_message_was_slow() -> None:
    clock, machine = make_clock()
    clock.hear(1, 5_000)
    machine.elapsed += 1_000
    assert clock.now() == 6_000
    clock.hear(1, 5_300)
    assert clock.now() == 6_000


def test_a_node_that_was_frozen_learns_from_a_voter_how_old_the_last_heartbeat_is() -> None:
    clock, machine = make_clock()
    machine.elapsed += 20_000
    # It has waited in the socket, and its leader has ended since.
    clock.hear(1, 1_000_000)
    clock.hear(1, 1_000_000, 20_000)
    clock.hear(1, 1_000_000, 19_000)
    assert clock.lead(2, 1_000_000).now() == 1_020_000


def test_a_wrong_clock_leaves_no_trace_on_a_node_that_has_heard_no_leader_yet() -> None:
    clock, machine = make_clock()
    machine.wall += YEAR_MS
    assert clock.now() > YEAR_MS
    clock.hear(1, 5_000)
    assert (clock.now(), clock.is_far_off) == (5_000, True)


def test_readings_go_to_members_and_only_the_clocks_of_members_count() -> None:
    clock, _ = make_clock()
    members = [SimpleNamespace(node_id=name) for name in ("old", "new")]
    store = SimpleNamespace(state=SimpleNamespace(cluster_id="id", members=members))
    sent = []
    peers = SimpleNamespace(addresses={}, request=lambda *request: sent.append(request))
    exchange = ClockExchange(store, clock, peers)
    for name, version, cluster_id, wall_ms, heard in (
        ("old", 3, "id", 1_010_000, None),
        ("new", 4, "id", 1_020_000, (2, 900_000, 50)),
        ("unknown", 4, "", 0, (9, 1, 0)),
    ):
        hello = SimpleNamespace(
            node_id=name,
            semantics_version=version,
            cluster_id=cluster_id,
            wall_ms=wall_ms,
            heard=heard,
        )
        exchange.on_authenticated(hello, dialed=True)
    exchange.tick()
    assert dict(sent) == dict.fromkeys(("old", "new"), ClockReading(1_000_000, (2, 900_000, 50)))
    assert (clock.now(), clock.median_ms()) == (900_050, 1_010_000)
