"""The users screen: users, roles and grants."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

import vaylix_protocol as vtp
from vaylix_client import Client
from vaylix_client.internal.all_nodes import combine
from vaylix_tui.facts.text import Grade, counted
from vaylix_tui.nodes.runner import unnamed_servers
from vaylix_tui.screens import user_forms
from vaylix_tui.screens.acts import Action
from vaylix_tui.screens.audit import Query, open_records
from vaylix_tui.screens.table import TableScreen
from vaylix_tui.widgets.lines import DIM, GRADES, HEAD, line
from vaylix_tui.widgets.rows import Column, Row


class UsersScreen(TableScreen):
    """Users with their roles and locks; `tab` shows the roles."""

    title_text = "Users"
    acts: ClassVar = (
        Action("enter", "Grants", "Show the grants of the user or role", "open", "user_admin"),
        Action("tab", "Roles", "Switch between users and roles", "switch_list"),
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
        Action("u", "", "Unlock the user", "unlock", "admin", changes=True),
        Action("d", "Drop", "Delete the user or role", "drop", "user_admin", changes=True),
        Action("w", "Who", "Show the audit records of the user or role", "who", "admin"),
    )
    columns: ClassVar = (Column("NAME", 20), Column("LOGIN", 14), Column("ROLES OR GRANTS"))

    def __init__(self) -> None:
        super().__init__()
        self._shows_roles = False
        self._users: dict[str, str] = {}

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
        self._users = users
        # Each node has its own lockouts.
        has_lockouts = node is not None and "show_locks" in node.extensions
        replies = await self._ask_all(Client.show_locks()) if has_lockouts else []
        locks = [(name, reply.node) for reply in replies for name in reply.entries]
        locked = {name.rpartition(" from ")[0] for name, _ in locks}
        self.rows.fill(_user_row(name, text, locked) for name, text in users.items())
        nodes = ", ".join(reply.node for reply in replies if not reply.failure)
        title = f"{counted(len(users), 'user')}, {len(locked)} locked{nodes and f' at {nodes}'}"
        listed = ", ".join(f"{name} at {at}" for name, at in locks)
        replies += unnamed_servers(self.console.fleet.cluster)
        missing = combine(vtp.ShowLocks(), replies).warning
        self.caption(title, "\n".join(filter(None, (listed, missing))))

    def do_switch_list(self) -> None:
        """Switch between users and roles."""
        self._shows_roles = not self._shows_roles
        self.rows.fill(())
        self.detail([])
        self.refresh_all()
        self.do_now()

    def on_moved(self) -> None:
        """Hide the grants of the row that the cursor has left."""
        self.detail([])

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

    @property
    def all_acts(self) -> tuple[Action, ...]:
        """The actions that this user may use here; a role has no password and no lock."""
        acts = super().all_acts
        if not self._shows_roles:
            return acts
        return tuple(
            replace(act, label="Users") if act.method == "switch_list" else act
            for act in acts
            if act.method not in {"password", "unlock"}
        )

    def do_who(self) -> None:
        """Show the audit records of the selected row."""
        if (name := self.rows.selected) is not None:
            query = Query(name) if self._shows_roles else Query(user=name)
            open_records(self.console, query, back=self.title_text)

    def do_new(self) -> None:
        """Create a user or role."""
        form = user_forms.new_role if self._shows_roles else user_forms.new_user
        self.app.push_screen(form(self.console.operations))

    def do_password(self) -> None:
        """Change a password."""
        if self.rows.selected is not None:
            self.app.push_screen(user_forms.password(self.console.operations, self.rows.selected))

    def do_grant(self) -> None:
        """Grant a role or permission."""
        self.console.work(self._open_grant_form(grants=True))

    def do_revoke(self) -> None:
        """Revoke a role or permission."""
        self.console.work(self._open_grant_form(grants=False))

    async def _open_grant_form(self, *, grants: bool) -> None:
        name, operations = self.rows.selected, self.console.operations
        if name is None:
            return
        if self._shows_roles:
            self.app.push_screen(user_forms.permission_of_role(operations, name, grants=grants))
            return
        roles = _roles(self._users.get(name, ""))
        if grants:
            known = await self.ask(self.node, Client.show_roles()) or {}
            roles = [role for role in known if role not in roles]
        self.app.push_screen(user_forms.role_of_user(operations, name, roles, grants=grants))

    def do_unlock(self) -> None:
        """Unlock a user at all nodes."""
        if (name := self.rows.selected) is not None:
            self.console.operations.change(vtp.UnlockUser(name), f"Unlock {name}", self.node)

    def do_drop(self) -> None:
        """Delete a user or role."""
        if (name := self.rows.selected) is not None:
            command = vtp.DropRole(name) if self._shows_roles else vtp.DropUser(name)
            self.console.operations.change(command, f"Drop {name}")


def _roles(text: str) -> list[str]:
    """Return the roles of a user, which a server writes as `roles=a,b disabled=false`."""
    return [role for role in text.partition("roles=")[2].rpartition(" ")[0].split(",") if role]


def _user_row(name: str, text: str, locked: set[str]) -> Row:
    roles = ", ".join(_roles(text)) or "–"
    grade, state = Grade.GOOD, "enabled"
    if "disabled=true" in text:
        grade, state = Grade.WARNING, "disabled"
    elif text.startswith("login="):
        # No lockout stops a valid certificate or token.
        state = text.removeprefix("login=").partition(" ")[0]
    elif name in locked:
        grade, state = Grade.WARNING, "locked"
    return Row(name, (name, (f"{grade.sign} {state}", GRADES[grade]), roles))
