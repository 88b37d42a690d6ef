"""What a user may do, as far as the server and the context say it."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = ["Rights"]

# WHOAMI names only what is held on all keys; these two are of use on some keys, too.
_ON_SOME_KEYS: Final = re.compile(r"role=.+? (read|write) on ")
# For each permission, the commands that only read and those that change something. A phrase also
# stands for the longer ones that begin with it and are not listed.
_COMMANDS: Final = {
    "read": ("get,mget,exists,ttl,scan,dbsize,count,list", ""),
    "write": ("getex", "set,setnx,getdel,mset,del,incr,decr,expire,persist,rename,renamenx"),
    "metrics": ("info,metrics", ""),
    "clear": ("", "clear"),
    "snapshot": ("", "save,snapshot"),
    "backup": ("backup,show backups", "backup to"),
    "restore": ("restore check", "restore"),
    "user_admin": ("show users,show grants for user", "create user,alter user,drop user"),
    "role_admin": ("show roles,show grants for role", "create role,drop role,grant,revoke"),
    "admin": ("show", "maintenance,cluster,promote,pause,resume,unlock,close"),
    None: ("show grants,maintenance status", ""),
}


@dataclass(frozen=True, slots=True)
class Rights:
    """The permissions of a user. `None` if they are not known: then the server decides."""

    permissions: frozenset[str] | None = None
    is_read_only: bool = False

    @classmethod
    def of(cls, whoami: Mapping[str, str] | None, *, is_read_only: bool) -> Rights:
        """Return the rights that the pairs of WHOAMI and SHOW GRANTS name."""
        if whoami is None or "permissions" not in whoami:
            return cls(None, is_read_only)
        names = frozenset(name.strip() for name in whoami["permissions"].split(","))
        names |= {found[1] for text in whoami.values() if (found := _ON_SOME_KEYS.match(text))}
        return cls(names - {"", "none"}, is_read_only)

    def allow(self, permission: str | None, *, changes: bool = False) -> bool:
        """Whether something that needs this permission is worth offering."""
        if changes and self.is_read_only:
            return False
        if permission is None or self.permissions is None:
            return True
        return permission in self.permissions or "admin" in self.permissions

    def allow_command(self, name: str) -> bool:
        """Whether the command of this name in the shell's language is worth offering."""
        while name:
            for permission, (reading, changing) in _COMMANDS.items():
                changes = name in changing.split(",")
                if changes or name in reading.split(","):
                    return self.allow(permission, changes=changes)
            name = name.rpartition(" ")[0]
        return True
