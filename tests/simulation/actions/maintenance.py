"""Both maintenance modes, and the commands that only look at a node."""

import asyncio

from simulation.actions.registry import action, skip_unless
from simulation.node import tool
from simulation.rules import eventually, require
from simulation.timeouts import timeouts
from simulation.world.loop import unix_time
from simulation.world.network import network

# An earlier fault causes no election any more.
_CALM_SECONDS = 6
_REPORTS = (
    *("info", "metrics", "metrics prom", "maintenance status", "show replication", "show clients"),
    *("show locks", "show audit", "show backups", "show grants for user operator"),
    "show grants for role admin",
)


@action(weight=5, needs_leader=False, needs_running_node=True)
async def maintenance_on(site, node):
    skip_unless(not node.is_in_maintenance and not site.is_in_maintenance)

    async def attempt():
        if (await node.ask("maintenance status")).get("scope") not in {"node", "node,cluster"}:
            await site.tell(node, site.draw.choice(("maintenance on", "maintenance on a new disk")))
        health = await node.ask("health")
        node.is_in_maintenance = True
        if health["role"] in {"leader", "standalone"}:
            node.stopped_writes_in = health.get("current_term", "standalone")

    has_led = node is site.leader and site.spare_voters >= 0
    # Read before the command, since a slow disk can delay it and move the leadership meanwhile.
    calm_since = unix_time() - timeouts.extend(_CALM_SECONDS, elections=2)
    await eventually(attempt)
    if has_led and not network.cuts:
        await asyncio.sleep(2)
        if not site.had_outage(calm_since):
            rule = "a leader that gets `maintenance on` stays the leader"
            require(node is await eventually(site.find_leader), rule, node)


@action(needs_leader=False)
async def maintenance_off(site, node):
    nodes = [each for each in (node, *site.running) if each.process and each.is_in_maintenance]
    skip_unless(nodes)
    await eventually(site.end_maintenance, nodes[0])


@action(weight=1)
async def cluster_maintenance_on(site, _node):
    await site.tell_leader("cluster maintenance on moving to another rack")
    site.is_in_maintenance = True


@action()
async def cluster_maintenance_off(site, _node):
    await site.tell_leader("cluster maintenance off")
    site.is_in_maintenance = False


@action(weight=1, needs_leader=False, needs_running_node=True)
async def inspect(site, node):
    # A paused node that serves refuses to read, also users and roles.
    skip_unless(not (node.paused_in and site.flags["follower-mode"] == "serve"))
    for command in _REPORTS:
        await eventually(node.ask, command)
    tool("audit", "tail", "--data-dir", node.directory)
    tool("storage", "verify", "--live", "--data-dir", node.directory, *node.key_flags)
