"""The log commands that replace all users and roles by those of another state."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.access import _commands as c
from vaylix_server.access._permissions import Grant, Permission
from vaylix_server.access._records import ADMIN_ROLE
from vaylix_server.access.passwords import DUMMY_HASH

if TYPE_CHECKING:
    from vaylix_server.access._state import AccessState


def replacement_commands(present: AccessState, wanted: AccessState) -> list[c.AccessCommand]:
    """Return the commands; some are refused as needless. Disabled users are left out."""
    if wanted.managed_admin is None:
        return []
    # The directory keeps its last configured credentials, so that a start does not apply them anew.
    configured = (present.configured_admins or wanted.configured_admins)[-1]
    admin = configured.username
    # The last administrator cannot be dropped, so the managed one exists throughout.
    user = wanted.users.get(admin)
    commands: list[c.AccessCommand] = [
        configured,
        c.SetPassword("", admin, DUMMY_HASH if user is None else user.password_hash),
        *(c.DropUser("", name) for name in present.users if name != admin),
        *(c.DropRole("", name) for name in present.roles),
    ]
    held = {Grant(permission, "*") for permission in Permission}
    if ADMIN_ROLE in present.roles:
        held |= present.roles[ADMIN_ROLE].grants
    commands += (c.RevokePermission("", one.permission, one.pattern, ADMIN_ROLE) for one in held)
    for name, role in wanted.roles.items():
        commands.append(c.CreateRole("", name))
        commands += (
            c.GrantPermission("", one.permission, one.pattern, name) for one in role.grants
        )
    for name, each in wanted.users.items():
        if not each.disabled:
            commands.append(c.CreateUser("", name, each.password_hash))
            commands += (c.GrantRole("", role, name) for role in each.roles)
    if user is None:
        commands.append(c.DropUser("", admin))
    elif ADMIN_ROLE not in user.roles:
        commands.append(c.RevokeRole("", ADMIN_ROLE, admin))
    return commands
