"""Users and roles of Vaylix 0.9 (storage format 3): JSON in an envelope (see `_envelope`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, TypeAlias

import msgspec

from vaylix_storage.errors import AccessDamageError, ForeignFormatError
from vaylix_storage.format3._files import read_whole
from vaylix_storage.format3._log import lost_keyring

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.format3._envelope import Envelopes


Permission: TypeAlias = Literal[
    "read",
    "write",
    "admin",
    "backup",
    "restore",
    "metrics",
    "snapshot",
    "clear",
    "user_admin",
    "role_admin",
]
_VERSIONS: Final = (1, 2)


class Format3User(msgspec.Struct, frozen=True):
    """A user; `password_hash` is an Argon2id hash in PHC form."""

    password_hash: str
    roles: tuple[str, ...] = ()
    disabled: bool = False


class Format3Grant(msgspec.Struct, frozen=True):
    """A permission on the keys that a pattern matches."""

    permission: Permission
    pattern: str


class Format3Role(msgspec.Struct, frozen=True):
    """A role. `permissions` apply to all keys, and `grants` to the keys of a pattern.

    Version 1 of the file `auth.bin`, which holds users and roles, stores a role's rights in
    `permissions`.
    """

    permissions: tuple[Permission, ...] = ()
    grants: tuple[Format3Grant, ...] = ()


class _BootstrapAdmin(msgspec.Struct, frozen=True):
    username: str


class Format3Auth(msgspec.Struct, frozen=True):
    """The users and roles of a Vaylix 0.9 directory, each by name.

    `bootstrap_admin` names the administrator from the old server's start settings, or is None if
    the file records none.
    """

    version: int
    users: dict[str, Format3User] = {}
    roles: dict[str, Format3Role] = {}
    bootstrap_admin: _BootstrapAdmin | None = None


_DECODE_DOCUMENT: Final = msgspec.json.Decoder(Format3Auth).decode


def load_auth(directory: Path, vfs: Vfs, envelopes: Envelopes | None) -> Format3Auth | None:
    """Return users and roles, or None where there are none.

    Raises AccessDamageError (SRV-026), ForeignFormatError (ENG-009), LostKeyringError (ENG-014)
    and what `Envelopes.open` raises.
    """
    path = directory / "auth.bin"
    if not vfs.exists(path):
        return None
    if envelopes is None:
        raise lost_keyring(path, "the list of users")
    plain = envelopes.open(read_whole(path, vfs), "auth metadata", path=path, offset=0)
    try:
        document = _DECODE_DOCUMENT(plain)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise AccessDamageError(
            f"users and roles cannot be decoded: {error}",
            path=path,
            offset=0,
            remedy="restore auth.bin from a copy, or move it away to start with no users",
        ) from error
    if document.version not in _VERSIONS:
        raise ForeignFormatError(
            f"users and roles have version {document.version}",
            path=path,
            offset=0,
            remedy="start the release that wrote it",
        )
    return document
