"""Commands about users, roles and grants.

A *grant* is a permission, such as `read`, on the keys that match a pattern. Roles hold grants, and
users get them through their roles.
"""

from __future__ import annotations

from typing import ClassVar, Final

from vaylix_protocol._constants import Opcode, ReplyKind
from vaylix_protocol._fields import NAME, TEXT
from vaylix_protocol._spec import Change, Spec, Syntax, Target
from vaylix_protocol.commands._base import CommandBase

# A server refuses other passwords without saying why.
_PASSWORD_POLICY: Final = (
    "The password needs 12 bytes, a letter and a digit.\n"  # noqa: S105
    "  For a login without one, write `with certificate` or `with token` after the name"
)
_REPEATABLE: Final = "With `if not exists` at the end, an existing {} is no error, and is unchanged"


class CreateUser(CommandBase, frozen=True, gc=False):
    """Create a user without roles.

    If `password` is the word "certificate" or "token", the user has no password, and logs in with a
    client certificate or a token instead.
    """

    opcode: ClassVar[Opcode] = Opcode.CREATE_USER
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax(
            "create user <username> password <password>",
            "Create a user",
            remark=f"{_PASSWORD_POLICY}.\n  {_REPEATABLE.format('user')}",
        ),
        layout=(NAME, TEXT),
        reply=ReplyKind.OK,
        permission="user_admin",
        change=Change(Target.DATA, reversible=True, subject="username"),
    )

    username: str
    password: str

    def __repr__(self) -> str:
        return f"CreateUser(username={self.username!r}, password=<hidden>)"


class AlterUserPassword(CommandBase, frozen=True, gc=False):
    """Change the password of a user, or how the user logs in.

    If `password` is the word "certificate" or "token", the user logs in with a client certificate
    or a token from then on.
    """

    opcode: ClassVar[Opcode] = Opcode.ALTER_USER_PASSWORD
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax(
            "alter user <username> password <password>",
            "Change a password",
            remark=_PASSWORD_POLICY,
        ),
        layout=(NAME, TEXT),
        reply=ReplyKind.OK,
        permission="user_admin",
        change=Change(Target.DATA, reversible=False, subject="username"),
    )

    username: str
    password: str

    def __repr__(self) -> str:
        return f"AlterUserPassword(username={self.username!r}, password=<hidden>)"


class DropUser(CommandBase, frozen=True, gc=False):
    """Delete a user."""

    opcode: ClassVar[Opcode] = Opcode.DROP_USER
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("drop user <username>", "Delete a user"),
        layout=(NAME,),
        reply=ReplyKind.OK,
        permission="user_admin",
        change=Change(Target.DATA, reversible=False, subject="username"),
    )

    username: str


class CreateRole(CommandBase, frozen=True, gc=False):
    """Create a role without permissions."""

    opcode: ClassVar[Opcode] = Opcode.CREATE_ROLE
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("create role <role>", "Create a role", remark=_REPEATABLE.format("role")),
        layout=(NAME,),
        reply=ReplyKind.OK,
        permission="role_admin",
        change=Change(Target.DATA, reversible=True, subject="role"),
    )

    role: str


class DropRole(CommandBase, frozen=True, gc=False):
    """Delete a role."""

    opcode: ClassVar[Opcode] = Opcode.DROP_ROLE
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("drop role <role>", "Delete a role"),
        layout=(NAME,),
        reply=ReplyKind.OK,
        permission="role_admin",
        change=Change(Target.DATA, reversible=False, subject="role"),
    )

    role: str


class GrantRole(CommandBase, frozen=True, gc=False):
    """Give a role to a user."""

    opcode: ClassVar[Opcode] = Opcode.GRANT_ROLE
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("grant role <role> to <username>", "Give a user a role"),
        layout=(NAME, TEXT),
        reply=ReplyKind.OK,
        permission="role_admin",
        change=Change(Target.DATA, reversible=True, subject="username"),
    )

    role: str
    username: str


class RevokeRole(CommandBase, frozen=True, gc=False):
    """Take a role from a user."""

    opcode: ClassVar[Opcode] = Opcode.REVOKE_ROLE
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("revoke role <role> from <username>", "Take a role from a user"),
        layout=(NAME, TEXT),
        reply=ReplyKind.OK,
        permission="role_admin",
        change=Change(Target.DATA, reversible=False, subject="username"),
    )

    role: str
    username: str


class GrantPermission(CommandBase, frozen=True, gc=False):
    """Give a role a permission on the keys that match a pattern."""

    opcode: ClassVar[Opcode] = Opcode.GRANT_PERMISSION
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax(
            "grant permission <permission> [on <pattern>] to <role>",
            "Give a role a permission",
            options=(("on <pattern>", "only for keys that match; * stands for any characters"),),
            example="grant permission read on app:* to reader",
        ),
        layout=(NAME, NAME, NAME),
        reply=ReplyKind.OK,
        permission="role_admin",
        change=Change(Target.DATA, reversible=True, subject="role"),
    )

    permission: str
    pattern: str
    role: str


class RevokePermission(CommandBase, frozen=True, gc=False):
    """Take from a role its grant of this permission with exactly this pattern.

    The reply is OK even if the role has no such grant.
    """

    opcode: ClassVar[Opcode] = Opcode.REVOKE_PERMISSION
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax(
            "revoke permission <permission> [on <pattern>] from <role>",
            "Take a permission from a role",
            options=(("on <pattern>", "only for keys that match; * stands for any characters"),),
            example="revoke permission read on app:* from reader",
        ),
        layout=(NAME, NAME, NAME),
        reply=ReplyKind.OK,
        permission="role_admin",
        change=Change(Target.DATA, reversible=False, subject="role"),
    )

    permission: str
    pattern: str
    role: str


class ShowUsers(CommandBase, frozen=True, gc=False):
    """List the users."""

    opcode: ClassVar[Opcode] = Opcode.SHOW_USERS
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("show users", "List the users"),
        reply=ReplyKind.ENTRIES,
        permission="user_admin",
        change=None,
    )


class ShowRoles(CommandBase, frozen=True, gc=False):
    """List the roles."""

    opcode: ClassVar[Opcode] = Opcode.SHOW_ROLES
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("show roles", "List the roles"),
        reply=ReplyKind.ENTRIES,
        permission="role_admin",
        change=None,
    )


class ShowGrants(CommandBase, frozen=True, gc=False):
    """List the grants of the user who is logged in on this connection.

    A *grant* is a permission on the keys that match a pattern.
    """

    opcode: ClassVar[Opcode] = Opcode.SHOW_GRANTS
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("show grants", "List your own grants"),
        reply=ReplyKind.ENTRIES,
        permission=None,
        change=None,
    )


class ShowGrantsForUser(CommandBase, frozen=True, gc=False):
    """List the grants of a user."""

    opcode: ClassVar[Opcode] = Opcode.SHOW_GRANTS_FOR_USER
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("show grants for user <username>", "List the grants of a user"),
        layout=(NAME,),
        reply=ReplyKind.ENTRIES,
        permission="user_admin",
        change=None,
    )

    username: str


class ShowGrantsForRole(CommandBase, frozen=True, gc=False):
    """List the grants of a role."""

    opcode: ClassVar[Opcode] = Opcode.SHOW_GRANTS_FOR_ROLE
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("show grants for role <role>", "List the grants of a role"),
        layout=(NAME,),
        reply=ReplyKind.ENTRIES,
        permission="role_admin",
        change=None,
    )

    role: str


class WhoAmI(CommandBase, frozen=True, gc=False):
    """Ask for the name and the permissions of the user who is logged in on this connection."""

    opcode: ClassVar[Opcode] = Opcode.WHOAMI
    spec: ClassVar[Spec] = Spec(
        syntax=Syntax("whoami", "Show your name and permissions"),
        reply=ReplyKind.ENTRIES,
        permission=None,
        change=None,
    )
