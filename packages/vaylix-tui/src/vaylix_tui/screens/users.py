"""The users screen: users, roles and grants."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

import vaylix_protocol as vtp
from vaylix_client import Client
from vaylix_tui.facts.text import Grade, counted
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.lines import DIM, GRADES, HEAD, line
from vaylix_tui.widgets.rows import Column, Row

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_tui.facts.node import NodeFacts

__all__ = ["UsersScreen"]


class UsersScreen(TableScreen):
    """Users with their roles and locks; `tab` shows the roles."""

    title_text = "Users"
    acts: ClassVar = (
        Action("enter", "Grants", "Show the grants of the user or role", "open", "user_admin"),
        Action("n", "New", "Create a user or role", "new", "user_admin", changes=True),
        Action(
            "a",
            "Password",
            "Change the password of the user",
            "password",
            "user_admin",
            changes=True,
        ),
        Action(
            "g",
            "Grant",
            "Grant a role to the user, or a permission to the role",
            "grant",
            "role_admin",
            changes=True,
        ),
        Action("v", "Revoke", "Revoke a role or permission", "revoke", "role_admin", changes=True),
        Action("u", "Unlock", "Unlock the user", "unlock", "admin", changes=True),
        Action("d", "Drop", "Delete the user or role", "drop", "user_admin", changes=True),
        Action("tab", "Roles", "Switch between users and roles", "turn"),
    )
    columns: ClassVar = (Column("NAME", 20), Column("STATE", 14), Column("ROLES OR GRANTS"))

    def __init__(self) -> None:
        super().__init__()
        self._shows_roles = False

    @property
    def node(self) -> NodeFacts | None:
        """The selected node, or the leader if that one is down: all nodes have the same users."""
        selected = self.console.selected_node
        return selected if selected is not None and selected.answers else self.console.leader_node

    async def load(self) -> None:
        """List users, or roles."""
        node = self.node
        if self._shows_roles:
            roles = await self.ask(node, Client.show_roles())
            if roles is not None:
                self.rows.fill(Row(name, (name, "", grants)) for name, grants in roles.items())
                self.caption(counted(len(roles), "role"))
            return
        users = await self.ask(node, Client.show_users())
        if users is None:
            return
        locks: dict[str, str] = {}
        if node is not None and "show_locks" in node.health.get("extensions", ""):
            locks = await self.ask(node, Client.show_locks()) or {}
        locked = {name.rpartition(" from ")[0] for name in locks}
        self.rows.fill(_user_row(name, text, locked) for name, text in users.items())
        at = "" if node is None else f" at {node.name}"
        self.caption(f"{counted(len(users), 'user')}, {len(locked)} locked{at}", ", ".join(locks))

    def do_turn(self) -> None:
        """Switch between users and roles."""
        self._shows_roles = not self._shows_roles
        self.detail([])
        self.do_now()

    def do_open(self) -> None:
        """Show the grants of the selected row."""
        if self.rows.selected is not None:
            self.console.work(self._open(self.rows.selected))

    async def _open(self, name: str) -> None:
        call = Client.show_grants_for_role if self._shows_roles else Client.show_grants_for_user
        grants = await self.ask(self.node, call(name))
        if grants is not None:
            lines = [line((f" Grants of {name}", HEAD))]
            lines += [line((f"   {key} ", DIM), value) for key, value in grants.items()]
            self.detail(lines)

    # The shell syntax covers all changes, so these keys prefill the command line.

    def _type(self, text: str) -> None:
        self.prompt.open(":", text, self.console.run_line, is_command=True)

    def do_new(self) -> None:
        """Create a user or role."""
        self._type("create role " if self._shows_roles else "create user ")

    def do_password(self) -> None:
        """Change a password."""
        self._type(f"alter user {self.rows.selected} password ")

    def do_grant(self) -> None:
        """Grant a role or permission."""
        self._type("grant permission " if self._shows_roles else "grant role ")

    def do_revoke(self) -> None:
        """Revoke a role or permission."""
        self._type("revoke permission " if self._shows_roles else "revoke role ")

    def do_unlock(self) -> None:
        """Unlock a user."""
        self._change(vtp.UnlockUser(self.rows.selected or ""), "Unlock")

    def do_drop(self) -> None:
        """Delete a user or role."""
        name = self.rows.selected or ""
        self._change(vtp.DropRole(name) if self._shows_roles else vtp.DropUser(name), "Drop")

    def _change(self, command: vtp.Command, verb: str) -> None:
        if self.rows.selected is not None:
            self.console.work(self._carry_out(command, f"{verb} {self.rows.selected}"))

    async def _carry_out(self, command: vtp.Command, title: str) -> None:
        node = self.console.node_for(command)
        if node is None:
            return
        lines: Sequence[str] = [f"At {node.name} of {self.console.settings.name}."]
        if await self.console.operations.carry_out(node, command, title, lines) is not None:
            self.console.report(f"{title.lower()}: done, by {self.console.user}", Grade.GOOD)


def _user_row(name: str, text: str, locked: set[str]) -> Row:
    """Return a row for a user, whose roles a server writes as `roles=a,b disabled=false`."""
    roles = text.partition("roles=")[2].partition(" ")[0] or "–"
    grade, state = Grade.GOOD, "enabled"
    if "disabled=true" in text:
        grade, state = Grade.WARNING, "disabled"
    elif name in locked:
        grade, state = Grade.WARNING, "locked"
    return Row(name, (name, (f"{grade.sign} {state}", GRADES[grade]), roles))
