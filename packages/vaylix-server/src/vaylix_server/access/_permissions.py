"""Permission names, grants, and the three ways in which a grant can cover a command.

A grant is a permission on a pattern. Commands ask in one of three ways:

* *global*: the permission must be held on exactly `*`;
* *keys*: every key must match the pattern of some grant of the permission;
* *pattern*: a SCAN pattern must be covered as a whole by some grant.

`admin` on exactly `*` passes every check; `admin` on any narrower pattern gives nothing. Grant
patterns know one `*` only, the first; this is not the language of SCAN patterns, so the keys that a
SCAN finds are checked, too.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_server.access._key_cover import EVERY_KEY, KeyCover

if TYPE_CHECKING:
    from collections.abc import Iterable


class Permission(enum.StrEnum):
    """The ten stored permissions in canonical order. Another needs a state machine version."""

    READ = "read"
    WRITE = "write"
    ADMIN = "admin"
    BACKUP = "backup"
    RESTORE = "restore"
    METRICS = "metrics"
    SNAPSHOT = "snapshot"
    CLEAR = "clear"
    USER_ADMIN = "user_admin"
    ROLE_ADMIN = "role_admin"


class Grant(NamedTuple):
    """A permission on a pattern; its text is `<permission> on <pattern>`."""

    permission: Permission
    pattern: str

    @classmethod
    def named(cls, name: str, pattern: str) -> Grant | ErrorReply:
        """Return the grant that a GRANT or REVOKE names, or why there is none."""
        refusal = error_reply(ErrorCode.UNKNOWN_PERMISSION, name=name)
        if name.lower() == _MONITOR:
            why = f"{refusal.message} on a pattern; it covers no keys, so omit the pattern or use *"
            return _STORED_MONITOR if pattern == "*" else ErrorCode.UNKNOWN_PERMISSION.reply(why)
        try:
            return cls(Permission(name.lower()), pattern)
        except ValueError:
            return refusal

    @property
    def name(self) -> str:
        """The permission as users write it."""
        return _MONITOR if self == _STORED_MONITOR else self.permission

    def __str__(self) -> str:
        """Return the grant as SHOW GRANTS prints it."""
        return f"{self.name} on {'*' if self == _STORED_MONITOR else self.pattern}"


_MONITOR: Final = "monitor"
# The grant as log and snapshots store it.
_STORED_MONITOR: Final = Grant(Permission.METRICS, "<monitor>")


class Rights:
    """What one user may do, resolved from the grants of all its roles. Immutable."""

    __slots__ = ("__weakref__", "_covers", "_patterns", "global_permissions", "is_admin")

    def __init__(self, grants: Iterable[Grant]) -> None:
        by_permission: dict[str, list[str]] = {}
        for grant in sorted(set(grants)):
            by_permission.setdefault(grant.permission, []).append(grant.pattern)
            if grant == _STORED_MONITOR:
                by_permission[_MONITOR] = ["*"]
                by_permission[Permission.METRICS].append("*")
        self.global_permissions = tuple(
            name for name in (*Permission, _MONITOR) if "*" in by_permission.get(name, ())
        )
        self.is_admin = Permission.ADMIN in self.global_permissions
        self._patterns = by_permission
        self._covers = {kind: KeyCover(patterns) for kind, patterns in by_permission.items()}

    @classmethod
    def everything(cls) -> Rights:
        """Return the rights of an administrator, also used where authentication is disabled."""
        return cls(Grant(permission, "*") for permission in Permission)

    def permits_globally(self, permission: str) -> bool:
        """Return whether the permission is held on exactly `*`."""
        return self.is_admin or permission in self.global_permissions

    def permits_keys(self, permission: Permission, keys: Iterable[bytes]) -> bool:
        """Return whether every key is covered; an empty list asks for the global permission."""
        if self.permits_globally(permission):
            return True
        cover, asked = self._covers.get(permission), tuple(keys)
        return cover is not None and bool(asked) and cover.has_all(asked)

    def cover(self, permission: str) -> KeyCover | None:
        """Return the keys on which the permission is held, None when on none."""
        return EVERY_KEY if self.permits_globally(permission) else self._covers.get(permission)

    def permits_pattern(self, permission: Permission, requested: str) -> bool:
        """Return whether a SCAN over `requested` (`*` when the client gave none) is covered."""
        if self.permits_globally(permission):
            return True
        for pattern in self._patterns.get(permission, ()):
            if pattern == requested:
                return True
            covers_prefix = pattern.endswith("*") and requested.startswith(pattern.rstrip("*"))
            if covers_prefix and requested != "*":
                return True
        return False
