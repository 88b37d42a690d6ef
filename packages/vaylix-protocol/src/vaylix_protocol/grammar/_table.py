"""The command table: one row for each phrase of the language.

Usage texts of parse errors, HELP, completion and documentation all come from here. The rows derive
from the records of the commands, in the order of `Command`.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_protocol._constants import Opcode, ReplyKind
from vaylix_protocol._spec import Syntax
from vaylix_protocol.commands import COMMAND_TYPES

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


class CommandSpec(msgspec.Struct, frozen=True):
    """One row of `COMMANDS`, the table of the commands that can be typed.

    - `name`: the keywords of the command, in lower case: `get`, `show grants for user`.
    - `usage`: how it is written, with operands in angle brackets and options in square ones.
    - `summary`: what it does, in one line.
    - `opcode`, `reply_kind`: what goes over the wire and what comes back; None for the commands
      that the client answers itself. SET can answer with other kinds, depending on its options.
    - `alias_of`: the name of the command that this is another spelling of.
    """

    name: str
    usage: str
    summary: str
    opcode: Opcode | None
    reply_kind: ReplyKind | None
    alias_of: str | None = None

    @property
    def keywords(self) -> tuple[str, ...]:
        """The words of `name`."""
        return tuple(self.name.split())


# What a client answers itself.
_LOCAL: Final = (
    Syntax("help", "Show this table"),
    Syntax("exit", "Leave the client", aliases=("quit",)),
)


def _phrases() -> Iterator[tuple[Syntax, Opcode | None, ReplyKind | None]]:
    for opcode, kind in COMMAND_TYPES.items():
        if kind.spec.syntax is not None:
            yield kind.spec.syntax, opcode, kind.spec.reply
    for syntax in _LOCAL:
        yield syntax, None, None


def _rows() -> Iterator[CommandSpec]:
    for syntax, opcode, reply in _phrases():
        name, usage, summary = syntax.name, syntax.usage, syntax.summary
        yield CommandSpec(name, usage, summary, opcode, reply)
        for alias in syntax.aliases:
            yield CommandSpec(alias, alias + usage.removeprefix(name), summary, opcode, reply, name)


COMMANDS: Final[tuple[CommandSpec, ...]] = tuple(_rows())

# Syntax of one command by its name; an alias has none.
SYNTAX: Final[Mapping[str, Syntax]] = MappingProxyType(
    {syntax.name: syntax for syntax, _, _ in _phrases()}
)

# The words behind `create user <username> with`, which are sent in place of a password.
LOGIN_METHODS: Final = ("certificate", "token")

# The words that may end a typed `create user` or `create role`.
IF_NOT_EXISTS: Final = ("if", "not", "exists")

# Usage of one command by its name.
USAGE: Final[Mapping[str, str]] = MappingProxyType({spec.name: spec.usage for spec in COMMANDS})


def _join(*names: str) -> str:
    return " | ".join(USAGE[name] for name in names)


# Usage of a root word that several commands share, by the root word.
FAMILY_USAGE: Final[Mapping[str, str]] = MappingProxyType(
    {
        "backup": "backup [to <path>] | " + _join("backup verify", "backup verify from"),
        "cluster": "cluster <join|remove> ... | cluster maintenance <on|off>",
        "create": _join("create user", "create role"),
        "drop": _join("drop user", "drop role"),
        "grant": _join("grant role", "grant permission"),
        "maintenance": "maintenance <on|off|status>",
        "metrics": "metrics [prom]",
        "restore": _join("restore", "restore from", "restore check", "restore check from"),
        "revoke": _join("revoke role", "revoke permission"),
        "show": _join(
            "show users",
            "show roles",
            "show grants",
            "show grants for user",
            "show grants for role",
            "show replication",
            "show cluster",
            "show locks",
            "show clients",
            "show audit",
            "show backups",
        ),
    }
)
