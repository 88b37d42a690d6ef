"""Converts the users and roles of a 0.9 data directory to this server's state."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_server.access import (
    ADMIN_ROLE,
    AccessState,
    Grant,
    Permission,
    Role,
    User,
    encode_access_state,
)
from vaylix_server.state.machine import SEMANTICS_VERSION
from vaylix_server.state.sections import ACCESS, MACHINE, encode_machine
from vaylix_storage.format3 import Section

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_storage.format3 import Format3Auth, Format3Contents, Format3Role


def migrated_sections(contents: Format3Contents) -> Iterable[Section]:
    """Return the sections of the first snapshot other than the keyspace.

    Passwords stay valid: both servers store the same Argon2id hashes. Without users, the
    configured administrator is created as in a new directory.
    """
    access = AccessState() if contents.auth is None else _access_state(contents.auth)
    return (
        Section(MACHINE, [(encode_machine(SEMANTICS_VERSION), 1)]),
        Section(ACCESS, [(encode_access_state(access), len(access.users))]),
    )


def _access_state(auth: Format3Auth) -> AccessState:
    return AccessState(
        users={
            name: User(user.password_hash, frozenset(user.roles), user.disabled)
            for name, user in auth.users.items()
        },
        roles={name: _role(role) for name, role in auth.roles.items()},
        managed_admin=_managed_admin(auth),
        revision=1,
    )


def _managed_admin(auth: Format3Auth) -> str | None:
    """Return the administrator that a new `--user` replaces: as recorded, else the only one."""
    if auth.bootstrap_admin is not None:
        return auth.bootstrap_admin.username
    admins = [
        name for name, user in auth.users.items() if ADMIN_ROLE in user.roles and not user.disabled
    ]
    return admins[0] if len(admins) == 1 else None


def _role(role: Format3Role) -> Role:
    everywhere = {Grant(Permission(permission), "*") for permission in role.permissions}
    granted = {Grant(Permission(grant.permission), grant.pattern) for grant in role.grants}
    return Role(frozenset(everywhere | granted))
