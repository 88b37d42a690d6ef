"""The forms that add a member to a cluster, and remove one."""

from __future__ import annotations

from typing import TYPE_CHECKING

import vaylix_protocol as vtp
from vaylix_tui.context import subject
from vaylix_tui.facts.user_input import InputError, parse_address, required
from vaylix_tui.screens.form import Field, Form

if TYPE_CHECKING:
    from vaylix_tui.screens.base import ScreenContext


def join_form(console: ScreenContext) -> Form:
    """Return the form of CLUSTER JOIN."""

    async def submit(name: str, address: str) -> bool:
        name = required(name, "the ID of the node").strip()
        command = vtp.ClusterJoin(name, parse_address(address))
        return await console.operations.submit(command, f"Join {name}")

    start = "Start the node first, with an empty data directory and --replication-role follower."
    fields = (
        Field("Node ID", hint=f"Its --node-id. {start}"),
        Field("Address", hint="HOST:PORT at which the other members reach it."),
    )
    return Form(f"Join a node to {subject(console)}", fields, submit)


def remove_form(console: ScreenContext) -> Form:
    """Return the form of CLUSTER REMOVE, for the selected node."""
    members, selected = console.fleet.cluster.members, console.selected_node
    hint = f"Members: {', '.join(members)}."

    async def submit(name: str) -> bool:
        name = required(name, "the ID of the node").strip()
        if name not in console.fleet.cluster.members:
            raise InputError(f"{name} is not a member.")
        return await console.operations.submit(vtp.ClusterRemove(name), f"Remove {name}")

    fields = (Field("Node ID", "" if selected is None else selected.name, hint),)
    return Form(f"Remove a node from {subject(console)}", fields, submit)
