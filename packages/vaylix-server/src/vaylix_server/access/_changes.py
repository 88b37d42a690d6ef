"""What each command of a user changes among users and roles, or why it is refused.

The checks come in a fixed order, which clients can observe. They depend on the state alone, so
every node refuses the same.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, get_args

from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_server.access import _commands as c
from vaylix_server.access._permissions import Grant, Permission
from vaylix_server.access._records import ADMIN_ROLE, Role, User

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


Users = dict[str, User]
Roles = dict[str, Role]

_EVERYTHING: Final = Grant(Permission.ADMIN, "*")


@dataclass(frozen=True, slots=True)
class Change:
    """The record of one log command on users or roles."""

    # Changes users and roles; returns None when it was done, also where nothing was left to do.
    apply: Callable[[Any, Users, Roles], ErrorReply | None]
    # It has to be held on all keys.
    permission: Permission
    # The state machine version that introduced it. An older node cannot decode it.
    since: int


def _create_user(command: c.CreateUser, users: Users, _roles: Roles) -> ErrorReply | None:
    if command.username in users:
        return error_reply(ErrorCode.USER_EXISTS, name=command.username)
    users[command.username] = User(command.password_hash, frozenset())
    return None


def _set_password(command: c.SetPassword, users: Users, _roles: Roles) -> ErrorReply | None:
    user = users.get(command.username)
    if user is None:
        return error_reply(ErrorCode.USER_NOT_FOUND, name=command.username)
    users[command.username] = replace(user, password_hash=command.password_hash)
    return None


def _drop_user(command: c.DropUser, users: Users, _roles: Roles) -> ErrorReply | None:
    if command.username not in users:
        return error_reply(ErrorCode.USER_NOT_FOUND, name=command.username)
    if _is_last_admin(command.username, users):
        return error_reply(ErrorCode.LAST_ADMIN)
    del users[command.username]
    return None


def _create_role(command: c.CreateRole, _users: Users, roles: Roles) -> ErrorReply | None:
    if command.role in roles:
        return error_reply(ErrorCode.ROLE_EXISTS, name=command.role)
    roles[command.role] = Role(frozenset())
    return None


def _drop_role(command: c.DropRole, users: Users, roles: Roles) -> ErrorReply | None:
    if command.role == ADMIN_ROLE:
        return error_reply(ErrorCode.PROTECTED_ROLE, name=command.role)
    if command.role not in roles:
        return error_reply(ErrorCode.ROLE_NOT_FOUND, name=command.role)
    del roles[command.role]
    for name, user in users.items():
        if command.role in user.roles:
            users[name] = replace(user, roles=user.roles - {command.role})
    return None


def _grant_role(command: c.GrantRole, users: Users, roles: Roles) -> ErrorReply | None:
    if command.role not in roles:
        return error_reply(ErrorCode.ROLE_NOT_FOUND, name=command.role)
    user = users.get(command.username)
    if user is None:
        return error_reply(ErrorCode.USER_NOT_FOUND, name=command.username)
    users[command.username] = replace(user, roles=user.roles | {command.role})
    return None


def _revoke_role(command: c.RevokeRole, users: Users, _roles: Roles) -> ErrorReply | None:
    if command.role == ADMIN_ROLE and _is_last_admin(command.username, users):
        return error_reply(ErrorCode.LAST_ADMIN)
    user = users.get(command.username)
    if user is None:
        return error_reply(ErrorCode.USER_NOT_FOUND, name=command.username)
    users[command.username] = replace(user, roles=user.roles - {command.role})
    return None


def _grant_permission(command: c.GrantPermission, _users: Users, roles: Roles) -> ErrorReply | None:
    role = roles.get(command.role)
    if role is None:
        return error_reply(ErrorCode.ROLE_NOT_FOUND, name=command.role)
    roles[command.role] = Role(role.grants | {Grant(command.permission, command.pattern)})
    return None


def _revoke_permission(
    command: c.RevokePermission, _users: Users, roles: Roles
) -> ErrorReply | None:
    grant = Grant(command.permission, command.pattern)
    if command.role == ADMIN_ROLE and grant == _EVERYTHING:
        return error_reply(ErrorCode.PROTECTED_ROLE, name=command.role)
    role = roles.get(command.role)
    if role is None:
        return error_reply(ErrorCode.ROLE_NOT_FOUND, name=command.role)
    roles[command.role] = Role(role.grants - {grant})
    return None


def _is_last_admin(username: str, users: Users) -> bool:
    """Return whether no other enabled user holds the role `admin`, and this one does."""
    user = users.get(username)
    if user is None or ADMIN_ROLE not in user.roles:
        return False
    return not any(
        ADMIN_ROLE in other.roles and not other.disabled
        for name, other in users.items()
        if name != username
    )


CHANGES: Final[Mapping[type[c.UserCommand], Change]] = MappingProxyType(
    {
        c.CreateUser: Change(_create_user, Permission.USER_ADMIN, since=2),
        c.SetPassword: Change(_set_password, Permission.USER_ADMIN, since=2),
        c.DropUser: Change(_drop_user, Permission.USER_ADMIN, since=2),
        c.CreateRole: Change(_create_role, Permission.ROLE_ADMIN, since=2),
        c.DropRole: Change(_drop_role, Permission.ROLE_ADMIN, since=2),
        c.GrantRole: Change(_grant_role, Permission.ROLE_ADMIN, since=2),
        c.RevokeRole: Change(_revoke_role, Permission.ROLE_ADMIN, since=2),
        c.GrantPermission: Change(_grant_permission, Permission.ROLE_ADMIN, since=2),
        c.RevokePermission: Change(_revoke_permission, Permission.ROLE_ADMIN, since=2),
    }
)

assert CHANGES.keys() == set(get_args(c.UserCommand)), "each command has a record"
