"""What a user may do, as far as the server and the context say it."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp

if TYPE_CHECKING:
    from collections.abc import Mapping


# WHOAMI names only what is held on all keys; these two are of use on some keys, too.
_ON_SOME_KEYS: Final = re.compile(r"role=.+? (read|write) on (.*)")
_TYPES_BY_NAME: Final = {
    row.name: vtp.COMMAND_TYPES[row.opcode] for row in vtp.COMMANDS if row.opcode is not None
}
# A read-only context is offered these although their records name a change: GETEX without options
# only reads, and a transaction changes no more than the commands in it.
_MAY_ONLY_READ: Final = frozenset((vtp.GetEx, vtp.Multi, vtp.Exec, vtp.Discard))


@dataclass(frozen=True, slots=True)
class Rights:
    """The permissions of a user. `None` if they are not known: then the server decides."""

    permissions: frozenset[str] | None = None
    is_read_only: bool = False
    readable: tuple[str, ...] = ("*",)
    """Patterns that cover the keys which the user may read."""

    @classmethod
    def of(cls, whoami: Mapping[str, str] | None, *, is_read_only: bool) -> Rights:
        """Return the rights that the pairs of WHOAMI and SHOW GRANTS name."""
        if whoami is None or "permissions" not in whoami:
            return cls(None, is_read_only)
        names = frozenset(name.strip() for name in whoami["permissions"].split(","))
        grants = [found for text in whoami.values() if (found := _ON_SOME_KEYS.match(text))]
        patterns = () if names & {"read", "admin"} else {g[2] for g in grants if g[1] == "read"}
        names |= {found[1] for found in grants}
        return cls(names - {"", "none"}, is_read_only, tuple(sorted(patterns)) or ("*",))

    @property
    def first_prefix(self) -> str:
        """The prefix of the first grant to read; empty if the user may read all keys."""
        return self.readable[0].partition("*")[0]

    def allow(self, permission: str | None, *, changes: bool = False) -> bool:
        """Whether something that needs this permission is worth offering."""
        if changes and self.is_read_only:
            return False
        if permission is None or self.permissions is None:
            return True
        return permission in self.permissions or "admin" in self.permissions

    def allow_command(self, name: str) -> bool:
        """Whether the command of this name in the shell's language is worth offering."""
        kind = _TYPES_BY_NAME.get(name)
        if kind is None:
            return True
        changes = kind.spec.change is not None and kind not in _MAY_ONLY_READ
        return self.allow(kind.spec.permission, changes=changes)
