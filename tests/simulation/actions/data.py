"""Writes of the operator, for the cases that the applications meet only by chance."""

import asyncio

from simulation import invariants, readers
from simulation.actions.registry import action, skip_unless
from simulation.reached import State, reach
from simulation.rules import eventually, require
from simulation.sample import Sample


@action(needs_writes=True)
async def change_each_kind_of_data(site, _node):
    """A checkpoint lies before the changes, so restores must tell both states apart."""
    sample = Sample(site)
    await sample.create()
    await invariants.check(site)
    await sample.change()


@action(weight=1, needs_running_node=True, needs_writes=True)
async def expire_while_idle(site, node):
    """No write advances log time. A restart then replays a renewal after the first expiry."""
    async with site.workload.paused():
        await invariants.check(site)
        skip_unless(node in site.ready and site.victim is None)
        renewed = f"renewed/{next(site.numbers)}"
        await site.tell_leader(f"set {renewed} 1 px 800")
        await site.tell_leader(f"expire {renewed} 1000000000")
        await site.tell_leader(f"set {readers.KEY} 1 px 800")
        await asyncio.sleep(0.9)
        await _has_expired_only_one(site, node, renewed)
        site.kill(node)
        await site.start(node)
        await _has_expired_only_one(site, node, renewed)


async def _has_expired_only_one(site, node, renewed):
    (item,) = (await eventually(node.ask, f"read {renewed}")).items
    require(item.value, "no key expires early", node, item)
    connected = await eventually(readers.connect, site, node)
    have_read = await readers.read_all(connected, readers.ABSENT, "a key expires in time")
    reach(State.KEY_EXPIRED, when=have_read)
