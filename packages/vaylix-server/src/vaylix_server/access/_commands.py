"""Access-control commands as they stand in the log: hashes, not passwords; nothing to guess.

`principal` says who asked: the rights are checked again when the command is applied, since they may
have changed since it was admitted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from vaylix_server.access._permissions import Permission

if TYPE_CHECKING:
    from collections.abc import Sequence


# The name of a user, or "" where no user is behind a command. So the user whose name is empty needs
# another value: None.
Principal: TypeAlias = str | None


class ReconcileAdmin(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Make `username` the managed administrator and retire its predecessor."""

    username: str
    password_hash: str


class CreateUser(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Add a user without roles."""

    principal: Principal
    username: str
    password_hash: str


class SetPassword(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Replace the password of a user."""

    principal: Principal
    username: str
    password_hash: str


class DropUser(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Remove a user."""

    principal: Principal
    username: str


class CreateRole(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Add a role without grants."""

    principal: Principal
    role: str


class DropRole(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Remove a role, also from all users."""

    principal: Principal
    role: str


class GrantRole(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Give a role to a user."""

    principal: Principal
    role: str
    username: str


class RevokeRole(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Take a role from a user."""

    principal: Principal
    role: str
    username: str


class GrantPermission(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Add a grant to a role."""

    principal: Principal
    permission: Permission
    pattern: str
    role: str


class RevokePermission(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Remove a grant from a role."""

    principal: Principal
    permission: Permission
    pattern: str
    role: str


# What users ask for; the other one comes from the configuration.
UserCommand: TypeAlias = (
    CreateUser
    | SetPassword
    | DropUser
    | CreateRole
    | DropRole
    | GrantRole
    | RevokeRole
    | GrantPermission
    | RevokePermission
)
AccessCommand: TypeAlias = ReconcileAdmin | UserCommand
_DECODE_COMMANDS: Final = msgspec.msgpack.Decoder(list[AccessCommand]).decode


def encode_access_commands(commands: Sequence[AccessCommand]) -> bytes:
    """Encode the payload of an ACCESS batch."""
    return msgspec.msgpack.encode(commands)


def decode_access_commands(payload: bytes) -> list[AccessCommand]:
    """Decode the payload of an ACCESS batch; raises `msgspec.DecodeError` on anything else."""
    return _DECODE_COMMANDS(payload)
