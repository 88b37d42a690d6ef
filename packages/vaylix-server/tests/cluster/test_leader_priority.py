"""`--leader-priority`: its waits on simulated time, and its effect in whole servers."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import pairwise

import msgspec
import pytest

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, until
from support.peer_faults import cut
from support.reloads import Configured
from support.remedies import send
from support.simulated_cluster import simulate
from vaylix_node.internal.raft.successors import Report
from vaylix_replication.messages import TimeoutNow
from vaylix_server.cluster.events import Events
from vaylix_server.cluster.messages import MemberView
from vaylix_server.cluster.monitors import preferred_leader
from vaylix_storage import commands as log

TRANSFER = "it has a higher priority"


def now():
    return asyncio.get_running_loop().time()


def leader_of(world):
    running = (node for node in world.nodes.values() if node.driver is not None)
    return next((node for node in running if node.driver.status.is_active_leader), None)


async def leads_within(world, node, seconds):
    """Return how long it has taken, or None."""
    began = now()
    while leader_of(world) is not node:
        if now() - began > seconds:
            return None
        await asyncio.sleep(0.05)
    return now() - began


@asynccontextmanager
async def prioritized(world, *priorities):
    """Yield the nodes, the present leader first, which have these priorities from now on."""
    await world.heal()
    nodes = sorted(world.nodes.values(), key=lambda node: node is not leader_of(world))
    monitors = {}

    async def keep_ticking():
        while True:
            running = [node for node in nodes if node.driver is not None]
            for node in running:
                for other in running:
                    node.driver.reports[other.name] = Report(
                        priority=priorities[nodes.index(other)], has_slow_disk=other._disks.is_slow
                    )
                if node.driver not in monitors:
                    events = Events(node.journal, None, node.problems)
                    monitors[node.driver] = preferred_leader.PreferredLeader(node.driver, events)
                monitors[node.driver].tick(is_busy=False)
            await asyncio.sleep(0.1)

    ticking = asyncio.create_task(keep_ticking())
    yield nodes
    assert ticking.cancel(), ticking.exception()


async def keep_writing(world, seconds):
    end = now() + seconds
    while now() < end:
        if leader := leader_of(world):
            await leader.ask(log.Incr(b"k"))
        await asyncio.sleep(0.1)


def test_the_lead_goes_to_the_highest_priority_in_one_election_and_stays():
    async def scenario(world):
        async with prioritized(world, 0, 2, 3) as (first, _, best):
            term = first.driver.status.term
            writing = asyncio.create_task(keep_writing(world, 15))
            assert await leads_within(world, best, 12) > 9.5
            await writing
            await asyncio.sleep(60)
            assert best.driver.status.leads_in(term + 1)

    simulate(scenario)


@pytest.mark.long
def test_a_node_that_fails_whenever_it_leads_waits_ever_longer():
    async def scenario(world):
        async with prioritized(world, 1, 1, 5) as (*_, preferred):
            for wait in (10, 10, 40, 160, 600):
                assert wait - 1 < await leads_within(world, preferred, wait + 10)
                await asyncio.sleep(0.5)
                preferred.crash()
                await asyncio.sleep(10)
                assert leader_of(world) is not None
                preferred.start()

    simulate(scenario)


@pytest.mark.medium
def test_a_transfer_that_fails_is_repeated_ever_more_rarely():
    async def scenario(world):
        async with prioritized(world, 1, 1, 5) as (leader, *_):
            times = []

            def drops(_name, message):
                if isinstance(message, TimeoutNow):
                    times.append(now())
                return isinstance(message, TimeoutNow)

            world.drops = drops
            await asyncio.sleep(200)
            # Each attempt lasts for an election timeout.
            waits = [round(later - earlier) for earlier, later in pairwise(times)]
            assert [wait for wait in waits if wait] == [13, 43]
            assert leader_of(world) is leader

    simulate(scenario)


@pytest.mark.medium
def test_a_voter_that_lags_waits_and_does_not_keep_the_next_best_from_leading():
    async def scenario(world):
        async with prioritized(world, 0, 2, 3) as (_, second, best):
            best.sync_seconds = 0.8
            await keep_writing(world, 30)
            assert leader_of(world) is second
            best.sync_seconds = 0
            await keep_writing(world, 13)
            assert leader_of(world) is best

    simulate(scenario)


@pytest.mark.long
def test_a_preferred_node_whose_disk_stutters_again_hands_over_again():
    async def scenario(world):
        async with prioritized(world, 5, 1, 1) as (preferred, *_):
            for _ in range(2):
                for preferred.sync_seconds, seconds in [(0.8, 6), (0, 1)] * 5:
                    await keep_writing(world, seconds)
                assert leader_of(world) is not preferred
                await keep_writing(world, 70)
                assert leader_of(world) is preferred

    simulate(scenario)


def test_a_report_without_a_priority_has_the_default():
    up_to_cache_share = msgspec.structs.astuple(MemberView(state="ok", priority=7))[:17]
    assert msgspec.convert(up_to_cache_share, MemberView).for_ranking() == Report(priority=1)


# Whole servers


@pytest.fixture
def short_waits(monkeypatch):
    monkeypatch.setattr(preferred_leader, "_WAITS_MS", (300,))


def with_priorities(directory, *priorities):
    cluster = LocalCluster(directory)
    for node, priority in zip(cluster.nodes, priorities, strict=True):
        node.settings = replace(node.settings, leader_priority=priority)
    return cluster


async def leads(node):
    await node.wait_for(role="leader", ready="true")


async def makes_no_transfer(node):
    """Let four waits pass, in the ticks of the node."""
    status, count = node.server.services.cluster._driver.status, node.output.getvalue().count
    end, before = status.tick_count + 1200 / status.tick_ms, count(TRANSFER)
    while status.tick_count < end:
        await asyncio.sleep(0.02)
    return count(TRANSFER) == before


async def shows(node, name, value):
    async def has_it():
        return (await node.fields(vtp.ShowCluster())).get(name) == value

    await until(has_it)


@pytest.mark.medium
@pytest.mark.usefixtures("short_waits")
class TestServers:
    async def test_a_stop_follows_the_priorities_and_the_lead_returns(self, tmp_path):
        async with with_priorities(tmp_path, 0, 2, 3) as cluster:
            far, near, best = cluster.nodes
            await leads(best)
            for node in (far, near):
                await shows(best, f"member.{node.name}.state", "ok")
            await cluster.roles()
            assert await makes_no_transfer(best)
            tenures = far.output.getvalue().count(f"{far.name} leads in term")
            await best.stop()
            await leads(near)
            assert far.output.getvalue().count(f"{far.name} leads in term") == tenures
            await shows(far, f"member.{near.name}.priority", "2")
            await best.start()
            await leads(best)

    async def test_a_promotion_holds_until_a_priority_changes(self, tmp_path):
        async with with_priorities(tmp_path, 1, 1, 5) as cluster:
            chosen, other, best = cluster.nodes
            await leads(best)
            await cluster.roles()
            assert await send(chosen, "PROMOTE FOLLOWER") == vtp.Ok()
            await shows(other, "leader_kept_by", "promote_follower")
            await best.stop()
            await best.start()
            await cluster.roles()
            assert await makes_no_transfer(chosen)
            await Configured(other.server).reload(leader_priority=9)
            await leads(other)
            await shows(best, "leader_kept_by", None)

    async def test_promoting_the_preferred_node_ends_a_promotion(self, tmp_path):
        async with with_priorities(tmp_path, 1, 1, 5) as cluster:
            chosen, other, best = cluster.nodes
            await leads(best)
            for node, kept_by in (chosen, "promote_follower"), (best, None):
                await cluster.roles()
                assert await send(node, "PROMOTE FOLLOWER") == vtp.Ok()
                await shows(other, "seen_by", node.name)
                await shows(other, "leader_kept_by", kept_by)

    async def test_a_voter_that_is_low_on_memory_waits_for_more(self, tmp_path):
        async with LocalCluster(tmp_path) as cluster:
            leader, best, _ = await cluster.roles()
            file = Configured(best.server)
            await file.reload(leader_priority=2, max_memory_bytes=1)
            why = f"the lead does not move to {best.name}, which is low on memory"
            await shows(leader, "warning", why)
            assert await makes_no_transfer(leader)
            await file.reload(leader_priority=2)
            await leads(best)

    async def test_a_read_replica_that_keeps_the_lead_in_place_is_named(self, tmp_path):
        async with LocalCluster(tmp_path) as cluster:
            leader, best, _ = await cluster.roles()
            replica = await cluster.add(
                "r", replication_upstream=f"127.0.0.1:{leader.settings.port}"
            )
            await cluster.roles()
            heal = await cut(replica.server.services.cluster._member.peers, best.name)

            async def is_known():
                reports = leader.server.services.cluster._driver.reports
                return "r" in reports and reports["r"].unreached

            await shows(leader, "member.r.state", "ok")
            await until(is_known)
            await Configured(best.server).reload(leader_priority=2)
            why = f"the lead does not move to {best.name}, which r does not reach"
            await shows(leader, "warning", why)
            heal()
            await leads(best)

    async def test_a_leader_in_maintenance_keeps_the_lead(self, tmp_path):
        async with LocalCluster(tmp_path) as cluster:
            leader, best, _ = await cluster.roles()
            assert f"member.{best.name}.priority" not in await leader.fields(vtp.ShowCluster())
            assert await send(leader, "MAINTENANCE ON") == vtp.Ok()
            await Configured(best.server).reload(leader_priority=2)
            await shows(leader, f"member.{best.name}.priority", "2")
            assert await makes_no_transfer(leader)
            assert await send(leader, "MAINTENANCE OFF") == vtp.Ok()
            await leads(best)

    async def test_a_voter_that_does_not_reach_another_waits_for_the_link(self, tmp_path):
        async with LocalCluster(tmp_path) as cluster:
            leader, best, other = await cluster.roles()
            heal = await cut(other.server.services.cluster._member.peers, best.name)
            await shows(leader, "cut_links", "<->".join(sorted((best.name, other.name))))
            await Configured(best.server).reload(leader_priority=2)
            await shows(leader, f"member.{best.name}.priority", "2")
            assert await makes_no_transfer(leader)
            heal()
            await leads(best)
