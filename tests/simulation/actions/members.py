"""The recipes of cluster.md that change the members and their roles."""

import asyncio

from simulation import invariants
from simulation.actions.partitions import can_serve_without
from simulation.actions.registry import action, skip_unless
from simulation.node import RefusedError
from simulation.rules import eventually, expect
from simulation.site import NAMES


@action("cluster#take-a-node-out-of-service", needs_leader=False, needs_running_node=True)
async def stop(site, node):
    must_serve = can_serve_without(site, node)
    await site.stop(node)
    if must_serve:
        await site.workload.every_client_is_served()


@action(weight=3, needs_leader=False)
async def restart(site, node):
    await site.restart(node)


@action("cluster#take-a-node-out-of-service", weight=3, needs_cluster=True, needs_running_node=True)
async def promote(site, node):
    skip_unless(node.is_voter and not node.is_in_maintenance and not node.paused_in)

    async def leads():
        if node is not await site.find_leader():
            await site.tell(node, "promote follower")
        expect(node is await site.find_leader(), "a promoted node leads", node)

    await eventually(leads)


@action("cluster#grow-a-server-into-a-cluster", weight=3)
async def grow(site, node):
    """Add a voter, or make a standalone server a cluster of three."""
    if not site.is_standalone:
        await add_node(site, unused_name(site))
        return
    await site.stop(node)
    node.flags |= {"node-id": node.name, "replication-role": "leader"}
    begin_database(site, node)
    await site.start(node)
    await add_two_voters(site)


def begin_database(site, node):
    # The node starts alone.
    site.correct_clocks()
    site.nodes, site.leader, site.removed, site.checkpoints = {node.name: node}, node, [], []
    node.is_voter = True


async def add_two_voters(site):
    (first,) = site.nodes.values()
    for _ in range(2):
        await add_node(site, unused_name(site))
    if "replication-role" in first.flags:
        first.flags["replication-role"] = "follower"


@action("cluster#read-replica", needs_cluster=True, needs_running_node=True)
async def add_replica(site, node):
    await add_node(site, unused_name(site), upstream=site.leader if node.paused_in else node)


@action("cluster#read-replica", weight=1, needs_cluster=True)
async def make_replica_a_voter(site, _node):
    replicas = [node for node in site.running if not node.is_voter and not node.paused_in]
    skip_unless(replicas)
    replicas[0].is_voter = True
    await join(site, replicas[0])


@action("cluster#who-may-join", needs_cluster=True)
async def remove(site, node):
    others = [each for each in site.voters if each is not node]
    skip_unless(len(others) >= 2 and 2 * sum(bool(each.process) for each in others) > len(others))
    await remove_node(site, node)


async def _remove_member(site, node):
    # A leader that has restarted since an earlier try does not know the name.
    await site.tell_leader(f"cluster remove {node}", done_if=("SRV-040",))


async def remove_node(site, node):
    await _remove_member(site, node)
    del site.nodes[node.name]
    if node.process:
        await _stop_when_fenced(site, node)
    site.removed.append(node)


@action(needs_cluster=True)
async def start_removed_node(site, _node):
    skip_unless(site.removed)
    node = site.removed.pop()
    # Only a member that it can reach tells it of its removal.
    skip_unless(any(each.host in node.known_hosts for each in site.running))
    await site.start(node)
    await _stop_when_fenced(site, node)


@action("cluster#replace-a-node-that-is-lost", weight=3, needs_cluster=True)
async def replace_machine(site, node):
    skip_unless(site.can_spare(node))
    site.kill(node)
    await _remove_member(site, node)
    del site.nodes[node.name]
    await add_node(site, node.name, upstream=None if node.is_voter else site.leader)


@action("cluster#replace-a-node-that-is-lost", weight=3, needs_cluster=True)
async def lose_directory(site, node):
    """The node starts with an empty directory and its old configuration."""
    skip_unless(site.can_spare(node))
    site.kill(node)
    flags = dict(node.flags)
    if "replication-upstream" in flags:
        flags |= {"replication-upstream": (await eventually(site.find_leader)).address}
    node = site.new_node(node.name, flags, node.host, is_voter=node.is_voter)
    site.nodes[node.name] = node
    await site.start(node)
    await asyncio.sleep(site.draw.choice((0, 4)))
    if node.is_voter:
        await _remove_member(site, node)
    await join(site, node)


@action("cluster#change-addresses", weight=1, needs_cluster=True)
async def move(site, node):
    skip_unless(site.can_spare(node) and (len(site.voters) > 2 or not node.is_voter))
    await site.stop(node)
    old_entry, node.host = f"{node}@{node.address}", site.new_host()
    if peers := node.flags.get("cluster-peers"):
        node.flags["cluster-peers"] = peers.replace(old_entry, f"{node}@{node.address}")
    if not node.is_voter:
        node.flags["replication-upstream"] = site.leader.address
    await site.start(node)
    await join(site, node)


@action("cluster#change-addresses", weight=1, needs_cluster=True)
async def move_all(site, _node):
    await site.stop(*site.running)
    site.removed.clear()
    for node in site.nodes.values():
        node.host = site.new_host()
    for node in site.nodes.values():
        if node.is_voter:
            node.flags.pop("replication-role", None)
            node.flags.pop("replication-upstream", None)
            node.flags["cluster-peers"] = site.peer_list()
        else:
            node.flags["replication-upstream"] = site.leader.address
    await site.start(*site.nodes.values())
    await invariants.check(site)


@action("cluster#pause-a-follower", weight=4, needs_leader=False, needs_running_node=True)
async def pause(site, node):
    async def attempt():
        await site.tell(node, "pause replication")
        state = await node.ask("show replication")
        node.paused_in = state["current_term"] if state["paused"] == "true" else None
        expect(node.paused_in or state["role"] in {"leader", "standalone"}, "a follower pauses")

    await eventually(attempt)


@action("cluster#pause-a-follower", needs_leader=False)
async def resume(site, node):
    node = next((each for each in (node, *site.running) if each.process and each.paused_in), None)
    skip_unless(node)
    await eventually(site.tell, node, "resume replication")
    node.paused_in = None


async def add_node(site, name, upstream=None):
    """Start an empty node on a new machine: a voter, or with `upstream` a read replica."""
    flags = {"node-id": name, "replication-role": "follower"}
    flags |= {"replication-upstream": upstream.address} if upstream else {}
    site.nodes[name] = node = site.new_node(name, flags, is_voter=upstream is None)
    await site.start(node)
    await join(site, node)


async def join(site, node):
    """Add a running node, or wait for a read replica to add itself."""

    async def has_joined():
        shown = await (await site.find_leader()).ask("show cluster")
        role = shown.get(f"member.{node}.voter")
        expect(role == str(node.is_voter).lower(), "a node joins", node, shown)
        await node.ask("count")

    if node.is_voter:
        await site.tell_leader(f"cluster join {node} {node.address}")
    await eventually(has_joined)


async def _stop_when_fenced(site, node):
    async def is_fenced():
        try:
            reason = (await node.ask("health"))["reason"]
        except RefusedError as error:
            reason = error.details
        expect("removed_from_cluster" in reason, "a removed node is fenced", node, reason)

    await eventually(is_fenced)
    await site.stop(node)


def unused_name(site):
    names = [name for name in NAMES if name not in site.nodes]
    skip_unless(names)
    return names[0]
