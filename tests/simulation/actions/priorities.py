"""The operator says where the leader should be."""

import asyncio

from simulation import invariants
from simulation.actions.partitions import CUTS, cut_pairs
from simulation.actions.registry import action, skip_unless
from simulation.handovers import handovers
from simulation.reached import State, reach
from simulation.rules import eventually, expect

_OF_A_VOTER = {"needs_cluster": True, "needs_running_node": True, "needs_writes": True}
# The wait of a node that has had two tenures. Longer ones would only take CPU time.
_WAIT_SECONDS = 40


@action(weight=1.5, **_OF_A_VOTER)
async def prefer(site, node):
    """A reload gives the node the highest priority."""
    await _settle(site, node)
    await _raise_priority(site, node)
    await _gets_the_lead(site, node)


@action(weight=1, **_OF_A_VOTER)
async def prefer_behind_cut(site, node):
    """As the leader, the preferred node would not reach another member."""
    await _settle(site, node)
    others = [each for each in site.ready if each not in {node, site.leader}]
    skip_unless(others and node is not site.leader)
    heal = cut_pairs(site, [(node.host, site.draw.choice(others).host)], site.draw.choice(CUTS))
    async with site.workload.paused():
        await asyncio.sleep(handovers.notice_seconds)
        await _raise_priority(site, node)
        await asyncio.sleep(_WAIT_SECONDS)
        heal()
        await _gets_the_lead(site, node)


async def _settle(site, node):
    await invariants.check(site)
    skip_unless(site.accepts_writes and node.is_voter and node in site.ready)
    skip_unless(len(handovers.tenures[node.name]) <= 2)


async def _raise_priority(site, node):
    priority = site.priorities[node.name] = max([1, *site.priorities.values()]) + 1
    node.process.flags["leader-priority"] = priority
    await eventually(site.tell, node, "reload settings")


async def _gets_the_lead(site, node):
    async def leads():
        expect(node is await site.find_leader(), "the preferred node gets the lead", node)

    reach(State.LEAD_MOVES_BY_PRIORITY, when=node is not site.leader)
    await eventually(leads, seconds=_WAIT_SECONDS + 30)
