"""A cluster with one follower that lacks the user `new`, and the new password of `changed`."""

from contextlib import asynccontextmanager
from dataclasses import replace

import vaylix_protocol as vtp
from support.local_cluster import LocalCluster, lose_messages
from support.nodes import until
from support.remedies import send

NEW = "the new password 2"
# As the outdated node has them.
PASSWORDS = {"new": None, "changed": "the old password 1"}


@asynccontextmanager
async def with_outdated_node(directory, monkeypatch, fault, **settings):
    """Yield the nodes, the outdated one first and the leader last, and a function that heals it."""
    async with LocalCluster(directory, disable_auth=False, **settings) as cluster:
        leader, outdated, other = await cluster.roles()
        access, is_cut_off = outdated.server.services.access, False
        await until(lambda: not leader.server.services.access.is_empty)
        assert await leader.ask(vtp.CreateUser("changed", PASSWORDS["changed"])) == vtp.Ok()
        await until(lambda: "changed" in access.users)
        if fault == "paused":
            assert await send(outdated, "PAUSE REPLICATION") == vtp.Ok()
        else:
            is_cut_off = True
            lose_messages(monkeypatch, outdated, lambda _: is_cut_off)
        for change in (vtp.AlterUserPassword("changed", NEW), vtp.CreateUser("new", NEW)):
            assert await leader.ask(change) == vtp.Ok()

        async def heal():
            nonlocal is_cut_off
            is_cut_off = False
            assert await send(outdated, "RESUME REPLICATION") == vtp.Ok()
            await until(lambda: "new" in access.users)
            await outdated.wait_for(ready="true")

        yield (outdated, other, leader), heal


async def log_in(node, user, password):
    """Return the reply to a login on a new connection."""
    settings, node.settings = node.settings, replace(node.settings, disable_auth=True)
    client = await node.connect()
    node.settings = settings
    return await client.ask(vtp.Auth(user, password))
