"""Processes and machines that fail, and time that passes."""

import asyncio
from math import inf

from simulation import invariants, progress, restores
from simulation.actions.partitions import can_serve_without, cut_off, let_fault_last
from simulation.actions.registry import action, skip_unless
from simulation.rules import eventually, require
from simulation.world.loop import loop
from simulation.world.network import Fault
from simulation.world.syslog import receiver

WINDOW_SECONDS = 30


@action(weight=0, needs_leader=False)
async def check(site, _node):
    await invariants.check(site)


@action(weight=4, needs_leader=False, needs_running_node=True)
async def kill(site, node):
    site.kill(node)


@action(weight=4, needs_leader=False)
async def start(site, node):
    stopped = [each for each in (node, *site.nodes.values()) if not each.process]
    skip_unless(stopped)
    await site.start(stopped[0])


@action(weight=4, needs_leader=False, needs_running_node=True)
async def crash(site, node):
    site.kill(node)
    await asyncio.sleep(site.draw.choice((0, 3)))
    await site.start(node)


@action(weight=4)
async def crash_during_next_command(site, node):
    site.victim = node


@action(weight=1, needs_leader=False)
async def crash_all(site, _node):
    site.kill(*site.running)
    await site.start(*site.nodes.values())


@action(weight=1.5, needs_writes=True)
async def restart_all_repeatedly(site, _node):
    """Stops and a kill neither shorten the recovery window nor leave a gap in the backup."""
    nodes = site.running
    skip_unless(nodes == site.ready and restores.restarts_keep_history(site))
    async with site.workload.paused():
        await invariants.check(site)
        began = asyncio.get_running_loop().time()
        # After this, the size of the log makes no snapshot due.
        for node in nodes:
            await eventually(site.tell, node, "save")
        await invariants.check(site)
        before = restores.earliest_entries(site)
        for is_clean in site.draw.sample((True, True, False), 3):
            await site.tell_leader(f"set probe {next(site.numbers)}")
            if is_clean:
                await site.stop(*nodes)
            else:
                site.kill(*nodes)
            await site.start(*nodes)
        await site.tell_leader(f"set probe {next(site.numbers)}")
        await asyncio.sleep(int(site.flags["backup-interval-seconds"]))
        after = restores.earliest_entries(site)
        rule, age_limit = "a restart keeps the recovery window", restores.age_limit(site)
        if age_limit == inf:
            require(after == before, rule, after, "not", before)
        elif asyncio.get_running_loop().time() - began < age_limit:
            # The snapshots of the SAVE are younger than the limit.
            require(max(after.values()) <= site.checkpoints[-1].index, rule, after)
        if recent := restores.checkpoints_in_backup(site, inf):
            restores.backup_has_no_gap(site, recent[-1])


@action(needs_running_node=True)
async def crash_machine(site, node):
    """No connection is closed until the machine is back."""
    heal = cut_off(site, node, Fault.DROP, is_outbound=True, from_applications=True)
    site.kill(node)
    if site.draw.random() < 0.5:
        await asyncio.sleep(1)
    else:
        await progress.writes_work_or_are_reported(site, 12)
    heal()
    await site.start(node)


@action(needs_running_node=True)
async def freeze(site, node):
    must_serve = can_serve_without(site, node)
    site.note_outage()
    node.process.freeze()
    await let_fault_last(site, must_serve=must_serve)
    node.process.thaw()
    site.note_outage()


@action(weight=1, needs_leader=False)
async def toggle_audit_receiver(_site, _node):
    receiver.is_up = not receiver.is_up


@action(weight=1.5, needs_leader=False)
async def pass_window(site, _node):
    """The site is idle for longer than each shortened window of retention."""
    async with site.workload.paused():
        await asyncio.sleep(WINDOW_SECONDS)


@action(weight=1, needs_leader=False)
async def pass_days(site, _node):
    """All nodes are down for longer than each default window."""
    async with site.workload.paused():
        await site.stop(*site.running)
        loop.now += 9 * 24 * 3600
        await site.start(*site.nodes.values())
