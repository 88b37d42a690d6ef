"""Users, roles and grants as a section of a snapshot.

One MessagePack array, sorted, so that equal states have equal bytes:

    [revision, managed admin or nil, [[user, password hash, [role ...], disabled] ...],
     [[role, [[permission, pattern] ...]] ...], cluster secret, configured hash]

The last field is the hash that a configuration gave the managed admin, and is left out while that
is still its password. An empty cluster secret at the end is left out, too.
"""

from __future__ import annotations

from typing import Final

import msgspec

from vaylix_server.access._permissions import Grant, Permission
from vaylix_server.access._records import Role, User
from vaylix_server.access._state import AccessState


class _UserRow(msgspec.Struct, frozen=True, array_like=True):
    name: str
    password_hash: str
    roles: list[str]
    disabled: bool


class _RoleRow(msgspec.Struct, frozen=True, array_like=True):
    name: str
    grants: list[tuple[Permission, str]]


class _Section(msgspec.Struct, frozen=True, array_like=True):
    revision: int
    managed_admin: str | None
    users: list[_UserRow]
    roles: list[_RoleRow]
    cluster_secret: bytes = b""
    configured_hash: str | None = None


_DECODE_SECTION: Final = msgspec.msgpack.Decoder(_Section).decode


def encode_access_state(state: AccessState) -> bytes:
    """Return the section."""
    users = [
        _UserRow(name, user.password_hash, sorted(user.roles), user.disabled)
        for name, user in sorted(state.users.items())
    ]
    roles = [
        _RoleRow(name, [(grant.permission, grant.pattern) for grant in sorted(role.grants)])
        for name, role in sorted(state.roles.items())
    ]
    rest: list[bytes | str] = [state.cluster_secret] if state.cluster_secret else []
    configured = state.configured_admins
    if configured and configured[-1].password_hash != state.managed_hash:
        rest = [state.cluster_secret, configured[-1].password_hash]
    return msgspec.msgpack.encode([state.revision, state.managed_admin, users, roles, *rest])


def decode_access_state(section: bytes) -> AccessState:
    """Return the state of a section; raises `msgspec.MsgspecError` on anything else."""
    content = _DECODE_SECTION(section)
    return AccessState(
        users={
            row.name: User(row.password_hash, frozenset(row.roles), row.disabled)
            for row in content.users
        },
        roles={
            row.name: Role(frozenset(Grant(permission, text) for permission, text in row.grants))
            for row in content.roles
        },
        managed_admin=content.managed_admin,
        revision=content.revision,
        cluster_secret=content.cluster_secret,
        configured_hash=content.configured_hash,
    )
