"""The forms of the users screen."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_tui.facts.user_input import InputError, required
from vaylix_tui.screens.form import Field, Form

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_tui.operations import Operations


_PASSWORD_FIELDS: Final = (
    Field("Password", is_secret=True),
    Field("Repeat", hint="The same password again.", is_secret=True),
)
_PERMISSIONS: Final = ", ".join(
    dict.fromkeys(
        kind.spec.permission for kind in vtp.COMMAND_TYPES.values() if kind.spec.permission
    )
)


def _repeated(first: str, second: str) -> str:
    if first != second:
        raise InputError("The two passwords differ.")
    return required(first, "a password")


def new_user(operations: Operations) -> Form:
    """Return the form of CREATE USER."""

    async def submit(name: str, first: str, second: str) -> bool:
        command = vtp.CreateUser(required(name, "a name"), _repeated(first, second))
        return await operations.submit(command, f"Create user {name}")

    hint = "A new user has no permissions until you grant a role."
    return Form("New user", (Field("Name", hint=hint), *_PASSWORD_FIELDS), submit)


def new_role(operations: Operations) -> Form:
    """Return the form of CREATE ROLE."""

    async def submit(name: str) -> bool:
        command = vtp.CreateRole(required(name, "a name"))
        return await operations.submit(command, f"Create role {name}")

    return Form("New role", (Field("Name"),), submit)


def password(operations: Operations, user: str) -> Form:
    """Return the form that changes the password of a user."""

    async def submit(first: str, second: str) -> bool:
        command = vtp.AlterUserPassword(user, _repeated(first, second))
        return await operations.submit(command, f"Change the password of {user}")

    return Form(f"New password of {user}", _PASSWORD_FIELDS, submit)


def role_of_user(operations: Operations, user: str, roles: Iterable[str], *, grants: bool) -> Form:
    """Return the form that grants or revokes a role; `roles` are those to choose from."""
    verb, whom = ("Grant", f"to {user}") if grants else ("Revoke", f"from {user}")

    async def submit(role: str) -> bool:
        command = (vtp.GrantRole if grants else vtp.RevokeRole)(required(role, "a role"), user)
        return await operations.submit(command, f"{verb} {role} {whom}")

    hint = f"Roles: {', '.join(roles) or 'none'}."
    return Form(f"{verb} a role {whom}", (Field("Role", hint=hint),), submit)


def permission_of_role(operations: Operations, role: str, *, grants: bool) -> Form:
    """Return the form that grants or revokes a permission."""
    verb, whom = ("Grant", f"to {role}") if grants else ("Revoke", f"from {role}")

    async def submit(permission: str, pattern: str) -> bool:
        kind = vtp.GrantPermission if grants else vtp.RevokePermission
        permission = required(permission, "a permission").strip()
        command = kind(permission, required(pattern, "a pattern; * is all keys"), role)
        return await operations.submit(command, f"{verb} {permission} on {pattern} {whom}")

    fields = (
        Field("Permission", hint=f"One of {_PERMISSIONS}."),
        Field("Keys", "*", "A key, or a pattern with one *, such as app:*."),
    )
    return Form(f"{verb} a permission {whom}", fields, submit)
