"""Passwords of the administrator, roles and lockouts. An application changes the other users."""

import asyncio
from contextlib import suppress

from simulation import invariants
from simulation.actions.registry import action
from simulation.node import LOST, OPERATOR, RefusedError
from simulation.rules import eventually, expect, require
from simulation.world.disk_faults import disk_faults

_ALREADY_EXISTS, _NOT_FOUND = ("SRV-019", "SRV-021"), ("SRV-020", "SRV-022")
_LOCKED_OUT = "SRV-031"


@action("cluster#who-may-join")
async def new_password_on_one_node(site, node):
    """The other nodes read the new configuration at their next start."""
    await _configure(site, "password")
    await site.restart(node)
    await _wait_for_login(site)


@action(weight=3)
async def new_password_on_all_nodes(site, _node):
    await _configure(site, "password")
    if site.draw.random() < 0.5:
        await site.restart(*site.running)
    else:
        await site.restart_one_by_one()
    await _wait_for_login(site)


@action(weight=1)
async def rename_administrator(site, node):
    await _configure(site, "user")
    await site.restart(node)
    await _wait_for_login(site)


@action(weight=1, needs_writes=True)
async def alter_administrator(site, node):
    """ALTER USER holds, also when members start late with the last configured password."""
    site.victim = None
    await new_password_on_one_node(site, node)
    name, configured = site.administrator
    await invariants.check(site)
    await site.tell_leader(f"alter user {name} password altered-password-1")
    if not site.is_standalone:
        # The followers apply the change meanwhile, so the snapshots of their stops include it.
        await asyncio.sleep(1)
        await site.restart(*site.running)
        await eventually(site.find_leader)
    await asyncio.sleep(4)
    holds = await eventually(invariants.logs_in, site.leader, (name, "altered-password-1"))
    require(holds, "ALTER USER holds")
    await site.tell_leader(f"alter user {name} password {configured}")


@action(weight=1, needs_writes=True)
async def change_roles(site, _node):
    """Create a role, or drop the one that exists."""
    if "shop" in await eventually(site.leader.ask, "show roles"):
        await site.tell_leader("revoke permission write on shop/* from shop")
        await site.tell_leader("drop role shop", done_if=_NOT_FOUND)
    else:
        await site.tell_leader("create role shop", done_if=_ALREADY_EXISTS)
        await site.tell_leader("grant permission write on shop/* to shop")


@action(weight=1, needs_writes=True)
async def guess_password(site, node):
    """Guessing is limited at each node, until the operator unlocks the user."""
    node = node if node.process else site.leader
    name = f"guessed{next(site.numbers)}"
    await site.tell_leader(f"create user {name} password right-password-1", done_if=_ALREADY_EXISTS)
    await site.tell_leader(f"alter user {name} password right-password-2")
    await site.tell_leader(f"grant role admin to {name}")
    await site.tell_leader(f"revoke role admin from {name}")
    await eventually(_guess_until_locked_out, node, name)
    await eventually(site.tell, node, f"unlock user {name}")
    if not node.paused_in:
        await eventually(node.ask, "whoami", (name, "right-password-2"))
    await site.tell_leader(f"drop user {name}", done_if=_NOT_FOUND)


async def _guess_until_locked_out(node, name):
    """A disk fault may end the process. The next one counts the failed logins anew."""
    codes = []
    while _LOCKED_OUT not in codes:
        require(len(codes) < 20, "guessing is limited", node, codes)
        try:
            await node.ask("whoami", (name, f"guess-{len(codes)}"))
        except RefusedError as error:
            if error.code == LOST:
                raise
            codes.append(error.code)
        else:
            require(False, "a wrong password is refused", node)


@action(weight=1, needs_leader=False, needs_running_node=True)
async def log_in_on_full_disk(_site, node):
    """The records take more than the last block of the audit log, so some must wait in memory."""
    disk_faults.fill(str(node.directory), 1.5)
    for _ in range(16):
        with suppress(RefusedError):
            (await node.log_in(OPERATOR)).close()
        await asyncio.sleep(0.1)


@action(weight=1, needs_leader=False, needs_running_node=True)
async def close_clients(site, node):
    async def attempt():
        for number, client in (await node.ask("show clients")).items():
            if "SHOW_CLIENTS" not in client and f"user={OPERATOR[0]} " in client:
                await site.tell(node, f"close client {number}")

    await eventually(attempt)


async def _configure(site, flag):
    # Otherwise a node may still be about to log the last credentials.
    await invariants.check(site)
    site.replaced_login = site.administrator
    site.flags[flag] = f"{flag}-number-{next(site.numbers)}"


async def _wait_for_login(site):
    """Wait without failed logins, which would rightly lock the administrator out."""
    for _ in range(4):
        await asyncio.sleep(3)
        if await eventually(_leader_accepts, site):
            return
    expect(False, "a new password of the configuration works", site.administrator)


async def _leader_accepts(site):
    return await invariants.logs_in(await site.find_leader(), site.administrator)
