"""Faults that heartbeats do not show. Each lasts until the promises of progress.py are checked."""

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import permutations, product
from math import inf

from simulation import invariants, progress
from simulation.actions.members import promote
from simulation.actions.partitions import (
    CUTS,
    DIRECTIONS,
    can_serve_without,
    cut,
    cut_off,
    cut_pairs,
)
from simulation.actions.registry import action, skip_unless
from simulation.handovers import handovers
from simulation.node import RefusedError
from simulation.progress import LARGE_BYTES, Limits
from simulation.reached import State, reach
from simulation.rules import eventually, require
from simulation.timeouts import timeouts
from simulation.workload import HOSTS
from simulation.world.disk_faults import disk_faults
from simulation.world.journal import journal
from simulation.world.loop import loop
from simulation.world.network import Fault, network
from vaylix_client.errors import ClientError

_ON_A_MEMBER = {"needs_cluster": True, "needs_running_node": True, "needs_writes": True}
# A disk that is slow for most of 30 s, and the time of the handover.
_STUTTER_SECONDS = 40
# A client notices a forgotten connection after 6 s. It then connects, and asks for the outcome.
_FORGOTTEN_SECONDS_MAX = 12


@action(weight=1.5, **_ON_A_MEMBER)
async def lose_large_messages(site, node):
    """The node has a wrong MTU, at least for what it sends."""
    await _settle(site)
    must_serve, has_led = can_serve_without(site, node), node is site.leader
    directions = {"is_outbound": True, "is_inbound": site.draw.random() < 0.5}
    heal = cut_off(site, node, Fault.DROP_LARGE, from_applications=False, **directions)
    await progress.writes_work_or_are_reported(site, size_bytes=LARGE_BYTES)
    if must_serve:
        await site.workload.every_client_is_served()
        reach(State.HANDOVER_FOR_LOST_ENTRIES, when=has_led)
    await progress.forwarded_writes_work_or_are_reported(site, node, size_bytes=LARGE_BYTES)
    await progress.tolerance_is_true(site, site.draw.choice(site.running))
    heal()


@action(weight=0.5, **_ON_A_MEMBER)
async def lose_forwarded_writes(site, _node):
    """The leader has a wrong MTU, and large writes come only through its followers."""
    async with site.workload.paused():
        await _settle(site)
        leader = site.leader
        skip_unless(site.flags["follower-mode"] == "serve" and can_serve_without(site, leader))
        followers = [each for each in site.ready if each is not leader]
        # A paused voter forwards nothing, so it cannot report a lost write.
        skip_unless(2 * sum(each.is_voter for each in followers) > len(site.voters))
        heal = cut_off(site, leader, Fault.DROP_LARGE, from_applications=False, is_inbound=True)
        await asyncio.gather(*(progress.forwarded_writes_resume(site, each) for each in followers))
        heal()


@action(weight=0.5, **_ON_A_MEMBER)
async def promote_while_entries_are_lost(site, _node):
    """The operator's handover waits for the entries in vain. That of the leader must still work."""

    async def keep_promoting(node, writing):
        await asyncio.sleep(0.1)
        while not writing.done():
            with suppress(RefusedError):
                await node.ask("promote follower")
            await asyncio.sleep(0.1)

    await _settle(site)
    leader = site.leader
    skip_unless(can_serve_without(site, leader))
    follower = next(each for each in site.ready if each.is_voter and each is not leader)
    heal = cut_off(site, leader, Fault.DROP_LARGE, from_applications=False, is_outbound=True)
    writing = loop.create_task(progress.writes_work_or_are_reported(site, size_bytes=LARGE_BYTES))
    await asyncio.gather(writing, keep_promoting(follower, writing))
    heal()


@action(weight=0.5, **_ON_A_MEMBER)
async def lose_large_messages_everywhere(site, _node):
    """No other leader would do better, so this is only reported."""
    await _settle(site)
    async with site.workload.paused():
        heal = _cut_all_links(site, Fault.DROP_LARGE)
        await progress.writes_work_or_are_reported(site, size_bytes=LARGE_BYTES)
        heal()


@action(weight=1, needs_cluster=True)
async def lose_large_messages_during_next_steps(site, node):
    heal = cut_off(site, node, Fault.DROP_LARGE, **site.draw.choice(DIRECTIONS))
    loop.call_later(site.draw.uniform(1, 10), heal)


@action(weight=1, **_ON_A_MEMBER)
async def block_dials_to_leader(site, node):
    """The follower hears its leader, but can send it nothing."""
    await _settle(site)
    skip_unless(node is not site.leader and node in site.ready)
    must_serve = can_serve_without(site, node)
    fault = site.draw.choice((Fault.FIREWALL, Fault.REJECT))
    heal = cut(site, node.host, [site.leader.host], fault, is_outbound=True)
    if must_serve and site.flags["follower-mode"] == "serve":
        await progress.leaves_the_balancer(site, node)
        await progress.forwarded_writes_work_or_are_reported(site, node)
    await progress.writes_work_or_are_reported(site)
    if must_serve:
        await site.workload.every_client_is_served()
    await progress.tolerance_is_true(site, site.draw.choice(site.running))
    heal()


@action(weight=1.5, **_ON_A_MEMBER)
async def cut_between_followers(site, node):
    """Writes go on, but the leader may have no successor."""
    await _settle(site)
    heal = _cut_between_followers(site)
    await progress.writes_work_or_are_reported(site)
    await progress.tolerance_is_true(site, node)
    heal()


@action(weight=0.5, **_ON_A_MEMBER)
async def lose_large_messages_without_successor(site, _node):
    """A handover would fail, unless a majority of the followers is still connected."""
    await _settle(site)
    heal_followers = _cut_between_followers(site)
    heal = cut_off(site, site.leader, Fault.DROP_LARGE, from_applications=False, is_outbound=True)
    await progress.writes_work_or_are_reported(site, size_bytes=LARGE_BYTES)
    heal()
    heal_followers()


@action(weight=1, needs_running_node=True, needs_writes=True)
async def stop_spare_node(site, node):
    """The faults of earlier steps may still last."""
    await progress.tolerance_is_true(site, node)


@action(weight=1, **_ON_A_MEMBER)
async def forget_connections_of_node(site, node):
    await _settle(site)
    heal = cut_off(
        site, node, Fault.FORGET, from_applications=False, **site.draw.choice(DIRECTIONS)
    )
    await progress.writes_work_or_are_reported(site)
    await progress.tolerance_is_true(site, site.draw.choice(site.running))
    heal()


@action(weight=1, needs_cluster=True, needs_writes=True)
async def forget_connections_of_applications(site, _node):
    """A firewall forgets idle connections. The next call of each client still succeeds."""

    async def write(host):
        began, rule = loop.now, "a client replaces a forgotten connection"
        try:
            await host.client.set(f"served/{host.name}", "yes")
        except ClientError as error:
            require(False, rule, host.name, error)
        journal.note("progress", f"the write of {host.name} took {loop.now - began:.1f} s")
        require(loop.now - began < _FORGOTTEN_SECONDS_MAX, rule, host.name, loop.now - began)

    async with site.workload.paused():
        await _settle(site)
        skip_unless(site.ready == site.running)
        nodes = [node.host for node in site.running]
        heals = [cut(site, host, nodes, Fault.FORGET, is_outbound=True) for host in HOSTS.values()]
        await asyncio.gather(*(host.process.run(write(host)) for host in site.workload.hosts))
        for heal in heals:
            heal()


@action(weight=1, **_ON_A_MEMBER)
async def stutter_disk(site, node):
    """A leader hands over to voters that are much quicker."""
    async with site.workload.paused():
        await _settle(site)
        is_near = 8 * network.latency_seconds < timeouts.election_seconds_min / 3
        must_hand_over = node is site.leader and can_serve_without(site, node) and is_near
        # A server hands over for this only once in ten minutes.
        must_hand_over &= not node.process.has_stuttered
        node.process.has_stuttered = True
        end = disk_faults.delay_syncs([node.process.volume], _stutter)
        await progress.writes_work_or_are_reported(site, _STUTTER_SECONDS)
        if must_hand_over:
            rule = "a leader whose disk is slow for most of the time hands over"
            require(await eventually(site.find_leader) is not node, rule, node)
            reach(State.HANDOVER_FOR_STUTTER)
        await progress.tolerance_is_true(site, site.draw.choice(site.running))
        end()
        await progress.reports_of_slow_disks_end(site)


@action(weight=1, **_ON_A_MEMBER)
async def stutter_disk_without_successor(site, _node):
    """Any other leader would leave a follower without one."""
    async with site.workload.paused():
        await _settle(site)
        heal = _cut_between_followers(site)
        await asyncio.sleep(handovers.notice_seconds)
        end = disk_faults.delay_syncs([site.leader.process.volume], _stutter)
        await progress.writes_work_or_are_reported(site, _STUTTER_SECONDS + 15)
        end()
        heal()
        await progress.reports_of_slow_disks_end(site)


@action(weight=1, **_ON_A_MEMBER)
async def hang_disk(site, node):
    await _settle(site)
    must_serve = can_serve_without(site, node)
    end = disk_faults.delay_syncs([node.process.volume], lambda: inf)
    await progress.writes_work_or_are_reported(site, site.draw.uniform(1, 7))
    if must_serve:
        await site.workload.every_client_is_served()
    await progress.tolerance_is_true(site, site.draw.choice(site.running))
    end()


@action(weight=0.5, **_ON_A_MEMBER)
async def slow_disk_beyond_election(site, node):
    """Each sync of a follower outlasts an election, but perhaps not the ack timeout."""
    await _settle(site)
    skip_unless(node is not site.leader)
    end = disk_faults.delay_syncs([node.process.volume], lambda: timeouts.election_seconds_max + 1)
    await progress.tolerance_is_true(site, site.leader)
    end()
    await progress.reports_of_slow_disks_end(site)


@action(weight=0.5, **_ON_A_MEMBER)
async def stutter_all_disks(site, _node):
    await _delay_all_disks(site, _stutter, _STUTTER_SECONDS, has_quick_moments=True)


@action(weight=0.5, **_ON_A_MEMBER)
async def hang_all_disks(site, _node):
    await _delay_all_disks(site, lambda: inf, Limits().report)


@action(weight=0.5, **_ON_A_MEMBER)
async def slow_all_links(site, _node):
    """The links lose nothing, but carry less than is written. So each write waits longer."""
    async with site.workload.paused():
        await _settle(site)
        # A heartbeat must still cross the link in time.
        skip_unless(timeouts.election_seconds_min >= 1)
        async with progress.no_election(site):
            heal = _cut_all_links(site, Fault.SLOW)
            seconds = 2 * Limits().report
            await progress.writes_work_or_are_reported(site, seconds, size_bytes=LARGE_BYTES)
            heal()


@action(weight=0.5, **_ON_A_MEMBER)
async def await_offsite_leader(site, node):
    """A plugin's ack mode needs this node, which then leads. So not every node may fail."""
    skip_unless(node.is_voter and site.ready == site.running)
    async with _ack_mode(site, f"offsite-{node.name}"):
        await promote(site, node)
        await progress.writes_work_or_are_reported(site)
        await progress.tolerance_is_true(site, node)


@action(weight=0.5, **_ON_A_MEMBER)
async def await_unknown_node(site, _node):
    """A plugin's ack mode needs a node that is no member, so each write times out."""
    async with _ack_mode(site, "offsite-z"):
        await progress.writes_work_or_are_reported(site, Limits().report)


async def _settle(site):
    """End all other faults, so that the one that follows explains what the servers do."""
    await invariants.check(site)
    skip_unless(site.accepts_writes)


def _cut_all_links(site, fault):
    pairs = [*permutations((node.host for node in site.nodes.values()), 2)]
    return cut_pairs(site, pairs, fault)


def _cut_between_followers(site):
    """Divide the followers into two groups, and return the function that heals."""
    hosts = [each.host for each in site.voters if each is not site.leader]
    skip_unless(len(hosts) > 1)
    site.draw.shuffle(hosts)
    count = site.draw.randint(1, len(hosts) // 2)
    pairs = [*product(hosts[:count], hosts[count:])]
    if site.draw.random() < 0.5:
        pairs += [pair[::-1] for pair in pairs]
    return cut_pairs(site, pairs, site.draw.choice(CUTS))


def _stutter():
    """Return the seconds of a sync that begins now. The disk is slow for six seconds in seven."""
    return 0.8 if loop.now % 7 < 6 else 0


async def _delay_all_disks(site, seconds_of_sync, seconds, *, has_quick_moments=False):
    async with site.workload.paused():
        await _settle(site)
        async with progress.no_election(site, has_quick_moments=has_quick_moments):
            volumes = [node.process.volume for node in site.running]
            end = disk_faults.delay_syncs(volumes, seconds_of_sync)
            await progress.writes_work_or_are_reported(site, seconds)
            end()
        await progress.reports_of_slow_disks_end(site)


@asynccontextmanager
async def _ack_mode(site, mode):
    """Only the checks of progress.py know these modes, so the applications are paused."""

    async def restart_with(mode):
        site.flags["write-ack-mode"] = mode
        await site.restart(*site.running)
        await eventually(site.find_leader)

    async with site.workload.paused():
        await _settle(site)
        before = site.flags["write-ack-mode"]
        await restart_with(mode)
        yield
        await restart_with(before)
