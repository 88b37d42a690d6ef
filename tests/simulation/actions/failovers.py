"""Nodes are lost or stopped while a change waits for its commit. Chance hardly ever leads there."""

import asyncio
import json
from contextlib import contextmanager, suppress

import vaylix_protocol as vtp
from simulation import invariants, observers, readers
from simulation.actions import members
from simulation.actions.backups import replace_keys, write_dump
from simulation.actions.partitions import can_serve_without, cut_off
from simulation.actions.registry import action, skip_unless
from simulation.node import RefusedError, used
from simulation.reached import State, reach
from simulation.rules import eventually, require
from simulation.sample import ALREADY_DONE
from simulation.world.network import Fault

RULE = "an administrative OK outlasts a failover"
_IN_A_CLUSTER = {"weight": 1, "needs_cluster": True, "needs_writes": True}
# Enough for a leader to log a command, and for a message to cross the cluster.
_COMMAND_SECONDS = 0.25
_PASSWORD, _NEW_PASSWORD = "failover-password-1", "failover-password-2"


@action(**_IN_A_CLUSTER)
async def lose_leader_after_access_changes(site, _node):
    await _skip_unless_leader_is_spare(site)
    name = f"failover{next(site.numbers)}"

    async def change(command, listing, text, *, is_listed):
        """Afterwards the entry of the name in the listing has this text, or has it no longer."""
        await _run_and_lose_leader(site, command)
        entry = (await eventually(_ask_leader, site, listing)).get(name)
        require((entry is not None and text in entry) == is_listed, RULE, command, entry)

    await change(f"create role {name}", "show roles", "", is_listed=True)
    await change(f"grant permission read on x/* to {name}", "show roles", "x/*", is_listed=True)
    await change(f"create user {name} password {_PASSWORD}", "show users", "", is_listed=True)
    await change(f"grant role {name} to {name}", "show users", name, is_listed=True)
    await _run_and_lose_leader(site, f"alter user {name} password {_NEW_PASSWORD}")
    await eventually(_ask_leader, site, "show users")
    require(await eventually(invariants.logs_in, site.leader, (name, _NEW_PASSWORD)), RULE, "alter")
    await change(f"revoke role {name} from {name}", "show users", name, is_listed=False)
    await change(f"revoke permission read on x/* from {name}", "show roles", "x/*", is_listed=False)
    await change(f"drop user {name}", "show users", "", is_listed=False)
    await change(f"drop role {name}", "show roles", "", is_listed=False)


@action(**_IN_A_CLUSTER)
async def lose_leader_after_cluster_maintenance(site, _node):
    await _skip_unless_leader_is_spare(site)
    for mode, is_on in (("on", True), ("off", False)):
        await _run_and_lose_leader(site, f"cluster maintenance {mode}")
        site.is_in_maintenance = is_on
        health = await eventually(_ask_leader, site, "health")
        require((health["maintenance_mode"] == "true") == is_on, RULE, "maintenance", mode)


@action(**_IN_A_CLUSTER)
async def lose_leader_after_member_changes(site, _node):
    """A voter joins, and is removed again."""
    await _skip_unless_leader_is_spare(site)
    name = members.unused_name(site)
    node = site.new_node(name, {"node-id": name, "replication-role": "follower"})
    await site.start(node)
    await _run_and_lose_leader(site, f"cluster join {node} {node.address}", changes_members=True)
    shown = await eventually(_ask_leader, site, "show cluster")
    require(f"member.{node}.voter" in shown, RULE, "cluster join", shown)
    site.nodes[name] = node
    await members.join(site, node)
    await _run_and_lose_leader(site, f"cluster remove {node}", changes_members=True)
    shown = await eventually(_ask_leader, site, "show cluster")
    require(f"member.{node}.voter" not in shown, RULE, "cluster remove", shown)
    await members.remove_node(site, node)


@action(**_IN_A_CLUSTER)
async def lose_leader_after_restores(site, node):
    await write_dump(site, node)
    await _skip_unless_leader_is_spare(site)
    name, keys = site.dump

    async def replace(command, expected):
        await replace_keys(site, expected, _run_and_lose_leader(site, command))

    await replace("clear", {})
    async with site.workload.paused():
        await invariants.check(site)
        inline = (await site.tell_leader("backup")).data.decode()
    await replace(f"restore {json.dumps(inline)}", site.checkpoints[-1].contents.keys)
    await replace(f"restore from {name}", keys)


@action(**_IN_A_CLUSTER)
async def crash_all_during_removal(site, node):
    """Each other member has logged the removal, and none has seen its commit before it restarts."""
    await invariants.check(site)
    skip_unless(site.ready == [*site.nodes.values()] and len(site.voters) >= 3)
    await site.stop(node)
    leader = await eventually(site.find_leader)
    with _cut_off(site, leader, at_member_change=True, is_inbound=True) as is_cut:
        removing = asyncio.create_task(_is_confirmed(leader, f"cluster remove {node}"))
        await _wait_for_any(removing, is_cut)
        await asyncio.sleep(_COMMAND_SECONDS)
        reach(State.CRASH_IN_REMOVAL, when=not removing.done())
        site.kill(*(others := site.running))
        _reset_links(site, leader)
    await removing
    await site.start(*others)
    await members.remove_node(site, node)
    await members.start_removed_node(site, node)


@action(needs_running_node=True, **_IN_A_CLUSTER)
async def save_before_commit(site, node):
    """A follower's snapshot ends within a segment, whose last entry it needs after its restart."""
    await _skip_unless_leader_is_spare(site)
    skip_unless(node in site.ready and node is not site.leader)
    leader, value = site.leader, await readers.write_next(site) + 1
    with _cut_off(site, leader, is_inbound=True):
        writing = asyncio.create_task(_is_confirmed(leader, f"set {readers.KEY} {value}"))
        await asyncio.sleep(_COMMAND_SECONDS)
        is_saved = await _is_confirmed(node, "save")
        reach(State.SNAPSHOT_BEFORE_COMMIT, when=is_saved and not writing.done())
    is_confirmed = await writing
    site.kill(node)
    await site.start(node)
    (item,) = (await eventually(node.ask, f"read {readers.KEY}")).items
    is_kept = int(item.value or 0) == value
    require(is_kept or not is_confirmed, "no acknowledged write is lost", node, item)


@action(weight=1, needs_cluster=True)
async def stop_leader_that_is_cut_off(site, _node):
    """The leader hands over to a successor that never answers, and must still stop in time."""
    await invariants.faults_end(site)
    leader = await eventually(site.find_leader)
    with _cut_off(site, leader, is_inbound=True, is_outbound=True):
        await site.stop(leader)
    await site.start(leader)


async def _skip_unless_leader_is_spare(site):
    await invariants.faults_end(site)
    skip_unless(can_serve_without(site, await eventually(site.find_leader)))
    # Otherwise its kill could take the majority.
    site.victim = None


async def _run_and_lose_leader(site, command, *, changes_members=False):
    """Kill the leader at its OK, and start it again when the others have elected one.

    At first no message of the leader arrives. So an OK that does not wait for a majority comes
    while only the leader has the change.
    """
    leader = await eventually(site.find_leader)
    with _cut_off(site, leader, at_member_change=changes_members, is_outbound=True) as is_cut:
        asking = asyncio.create_task(_is_confirmed(leader, command))
        await _wait_for_any(asking, is_cut)
        await asyncio.wait([asking], timeout=_COMMAND_SECONDS)
        if asking.done():
            _lose(site, leader)
    is_confirmed = await asking
    if leader.process:
        _lose(site, leader)
    if site.spare_voters >= 0:
        await eventually(site.find_leader)
    await site.start(leader)
    if is_confirmed:
        used.add(f"failover after {type(vtp.parse_command(command)).__name__}")
    else:
        await site.tell_leader(command, done_if=(*ALREADY_DONE, *["SRV-040"] * changes_members))


def _lose(site, leader):
    site.kill(leader)
    _reset_links(site, leader)


def _reset_links(site, node):
    """Otherwise the messages that TCP still holds would arrive."""
    cut_off(site, node, Fault.REJECT, from_applications=False, is_inbound=True, is_outbound=True)()


@contextmanager
def _cut_off(site, leader, *, at_member_change=False, **directions):
    """Cut a leader off from the members; yield a future that is done when the cut has begun.

    A leader logs a change of the members only while it hears them, so the cut can wait for that.
    """
    process, heal = leader.process, asyncio.get_running_loop().create_future()

    def begin():
        heal.set_result(cut_off(site, leader, Fault.DROP, from_applications=False, **directions))

    if at_member_change:
        observers.before_member_change[process] = begin
    else:
        begin()
    try:
        yield heal
    finally:
        observers.before_member_change.pop(process, None)
        if heal.done():
            heal.result()()


async def _wait_for_any(*futures):
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


async def _is_confirmed(node, command):
    with suppress(RefusedError):
        await node.ask(command)
        return True
    return False


async def _ask_leader(site, command):
    leader = await site.find_leader()
    # This read is linearizable, so the report after it is current, too.
    await leader.ask("read probe")
    return await leader.ask(command)
