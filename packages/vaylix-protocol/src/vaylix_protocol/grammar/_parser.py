"""From a line to a command.

`parse_command` dispatches on the first token, the root word, and passes all tokens on.
The order of the checks in each function is visible to users: the first problem met is the one that
is reported. A command with fixed operands and a root word of its own needs no function here: its
parser is built from its record.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, TypeAlias

from vaylix_protocol import commands as c
from vaylix_protocol._fields import KEY, KEY32, NAME, TEXT, U64, VALUE, Field
from vaylix_protocol._primitives import encode_text
from vaylix_protocol.errors import CommandError, ErrorCode, LocalProtocolError
from vaylix_protocol.grammar._errors import bad_option, parse_number, wrong_arity
from vaylix_protocol.grammar._lexer import fold, tokenize
from vaylix_protocol.grammar._options import (
    parse_add,
    parse_getex,
    parse_read,
    parse_scan,
    parse_set,
    parse_show_audit,
)
from vaylix_protocol.grammar._table import COMMANDS, FAMILY_USAGE, LOGIN_METHODS, USAGE

if TYPE_CHECKING:
    from vaylix_protocol.grammar._table import CommandSpec


Tokens: TypeAlias = Sequence[str]
ParsedCommand: TypeAlias = c.Command | c.LocalCommand
Parser: TypeAlias = Callable[[Tokens], ParsedCommand]


def parse_command(line: str) -> ParsedCommand:
    """Return the command that `line` asks for.

    Raise CommandError, whose message is meant for the user: CMD-001 to CMD-006 for an empty line,
    an unknown command, or wrong operands or options, CMD-008 for an unclosed quote, or TRN-012 for
    a lone Unicode surrogate that cannot be encoded as bytes.
    """
    check_encoding(line)
    return parse_tokens(tokenize(line))


def check_encoding(line: str) -> None:
    """Raise CommandError TRN-012 if `line` has a lone surrogate."""
    try:
        encode_text(line)
    except LocalProtocolError as error:
        raise CommandError.of(error.error_code) from None


def parse_tokens(tokens: Tokens) -> ParsedCommand:
    """Return the command of these tokens; raise CommandError."""
    if not tokens:
        raise CommandError.of(ErrorCode.EMPTY_COMMAND)
    root = fold(tokens[0])
    parser = _PARSERS.get(root)
    if parser is None:
        raise CommandError.of(ErrorCode.UNKNOWN_COMMAND, command=root)
    return parser(tokens)


# From the name of an operand and its token to the value of a field.
_OPERANDS: Final[Mapping[Field, Callable[[str, str], object]]] = MappingProxyType(
    {
        **dict.fromkeys((KEY, KEY32, VALUE), lambda _, token: encode_text(token)),
        **dict.fromkeys((NAME, TEXT), lambda _, token: token),
        U64: parse_number,
    }
)


def _positional(
    usage: str, build: Callable[..., ParsedCommand], layout: Sequence[Field] = ()
) -> Parser:
    """Return the parser of a usage of only keywords and operands, one operand for each field."""
    words = usage.split()
    # The root word has chosen the parser, and may be an alias.
    keywords = [(index, word) for index, word in enumerate(words) if index and word[0] != "<"]
    names = [(index, word.strip("<>")) for index, word in enumerate(words) if word[0] == "<"]
    operands = [(*name, _OPERANDS[field]) for name, field in zip(names, layout, strict=True)]

    def parse(tokens: Tokens) -> ParsedCommand:
        if len(tokens) != len(words) or any(fold(tokens[i]) != word for i, word in keywords):
            raise wrong_arity(usage)
        return build(*[convert(name, tokens[index]) for index, name, convert in operands])

    return parse


def _ping(tokens: Tokens) -> ParsedCommand:
    if len(tokens) > 2:
        raise wrong_arity(USAGE["ping"])
    return c.Ping(encode_text(tokens[1]) if len(tokens) == 2 else None)


def _del(tokens: Tokens) -> ParsedCommand:
    if len(tokens) < 2:
        raise wrong_arity(USAGE["del"])
    return c.Del(tuple(encode_text(token) for token in tokens[1:]))


def _mget(tokens: Tokens) -> ParsedCommand:
    if len(tokens) < 2:
        raise wrong_arity(USAGE["mget"])
    return c.MGet(tuple(encode_text(token) for token in tokens[1:]))


def _mset(tokens: Tokens) -> ParsedCommand:
    if len(tokens) < 3 or len(tokens) % 2 == 0:
        raise wrong_arity(USAGE["mset"])
    data = [encode_text(token) for token in tokens[1:]]
    return c.MSet(tuple(zip(data[::2], data[1::2], strict=True)))


def _metrics(tokens: Tokens) -> ParsedCommand:
    match [fold(token) for token in tokens[1:]]:
        case []:
            return c.Metrics()
        case ["prom"]:
            return c.MetricsProm()
    raise wrong_arity(FAMILY_USAGE["metrics"])


def _backup(tokens: Tokens) -> ParsedCommand:
    match [fold(token) for token in tokens[1:]]:
        case []:
            return c.Backup()
        case ["to", _]:
            return c.BackupTo(tokens[2])
        case ["verify", "from", _]:
            return c.BackupVerifyFrom(tokens[3])
        case ["verify", keyword] if keyword != "from":
            return c.BackupVerify(tokens[2])
    raise wrong_arity(FAMILY_USAGE["backup"])


def _restore(tokens: Tokens) -> ParsedCommand:
    match [fold(token) for token in tokens[1:]]:
        case [_]:
            return c.Restore(tokens[1])
        case ["from", _]:
            return c.RestoreFrom(tokens[2])
        case ["check", "from", _]:
            return c.RestoreCheckFrom(tokens[3])
        case ["check", keyword] if keyword != "from":
            return c.RestoreCheck(tokens[2])
    raise wrong_arity(FAMILY_USAGE["restore"])


def _maintenance(tokens: Tokens) -> ParsedCommand:
    match [fold(token) for token in tokens[1:]]:
        case ["on"]:
            return c.MaintenanceOn()
        case ["on", *_]:
            # A sentence for people needs no quotes.
            return c.MaintenanceOnFor(" ".join(tokens[2:]))
        case ["off"]:
            return c.MaintenanceOff()
        case ["status"]:
            return c.MaintenanceStatus()
    raise wrong_arity(FAMILY_USAGE["maintenance"])


def _cluster(tokens: Tokens) -> ParsedCommand:
    if len(tokens) < 2:
        raise wrong_arity(FAMILY_USAGE["cluster"])
    keyword = fold(tokens[1])
    if keyword == "join":
        if len(tokens) != 4:
            raise wrong_arity(USAGE["cluster join"])
        return c.ClusterJoin(tokens[2], tokens[3])
    if keyword == "remove":
        if len(tokens) != 3:
            raise wrong_arity(USAGE["cluster remove"])
        return c.ClusterRemove(tokens[2])
    if keyword == "maintenance":
        return _cluster_maintenance(tokens)
    raise bad_option("cluster", keyword)


def _cluster_maintenance(tokens: Tokens) -> ParsedCommand:
    match [fold(token) for token in tokens[2:]]:
        case ["on", *_]:
            return c.ClusterMaintenanceOn(" ".join(tokens[3:]))
        case ["off"]:
            return c.ClusterMaintenanceOff()
    raise wrong_arity(f"{USAGE['cluster maintenance on']} | {USAGE['cluster maintenance off']}")


def _user_and_password(name: str, tokens: Tokens) -> tuple[str, str]:
    match [fold(token) for token in tokens[1:]]:
        case ["user", _, "password", _]:
            return tokens[2], tokens[4]
        case ["user", _, "with", method] if method in LOGIN_METHODS:
            return tokens[2], method
        case ["user", _, "with", *_]:
            raise wrong_arity(f"{USAGE[name]} | {name} <username> with <certificate|token>")
    raise wrong_arity(USAGE[name])


def _alter(tokens: Tokens) -> ParsedCommand:
    return c.AlterUserPassword(*_user_and_password("alter user", tokens))


def _create(tokens: Tokens) -> ParsedCommand:
    if len(tokens) < 3:
        raise wrong_arity(FAMILY_USAGE["create"])
    keyword = fold(tokens[1])
    if keyword == "user":
        return c.CreateUser(*_user_and_password("create user", tokens))
    if keyword == "role":
        if len(tokens) != 3:
            raise wrong_arity(USAGE["create role"])
        return c.CreateRole(tokens[2])
    raise bad_option("create", keyword)


def _drop(tokens: Tokens) -> ParsedCommand:
    if len(tokens) < 3:
        raise wrong_arity(FAMILY_USAGE["drop"])
    keyword = fold(tokens[1])
    if keyword not in ("user", "role"):
        raise bad_option("drop", keyword)
    if len(tokens) != 3:
        raise wrong_arity(USAGE[f"drop {keyword}"])
    return c.DropUser(tokens[2]) if keyword == "user" else c.DropRole(tokens[2])


def _grant_or_revoke(
    preposition: str,
    of_role: type[c.GrantRole | c.RevokeRole],
    of_permission: type[c.GrantPermission | c.RevokePermission],
    tokens: Tokens,
) -> ParsedCommand:
    root, *words = map(fold, tokens)
    if len(tokens) not in (5, 7):
        raise wrong_arity(FAMILY_USAGE[root])
    if words[-2] == preposition:
        match words[:-2]:
            case ["role", _]:
                return of_role(tokens[2], tokens[4])
            case ["permission", _]:
                return of_permission(tokens[2], "*", tokens[4])
            case ["permission", _, "on", _]:
                return of_permission(tokens[2], tokens[4], tokens[6])
    raise bad_option(root, words[0])


def _show(tokens: Tokens) -> ParsedCommand:
    if len(tokens) > 1 and fold(tokens[1]) == "audit":
        return parse_show_audit(tokens)
    if len(tokens) not in (2, 5):
        raise wrong_arity(FAMILY_USAGE["show"])
    keyword = fold(tokens[1])
    if len(tokens) == 2 and keyword in _SHOWN:
        return _SHOWN[keyword]()
    match [fold(token) for token in tokens[1:]]:
        case ["grants", "for", "user", _]:
            return c.ShowGrantsForUser(tokens[4])
        case ["grants", "for", "role", _]:
            return c.ShowGrantsForRole(tokens[4])
    raise bad_option("show", keyword)


# The SHOW commands without operands, by their second word.
_SHOWN: Final[Mapping[str, Callable[..., c.Command]]] = MappingProxyType(
    {
        row.keywords[1]: c.COMMAND_TYPES[row.opcode]
        for row in COMMANDS
        if row.opcode is not None and row.keywords[0] == "show" and row.usage == row.name
    }
)

# The root words that have options, repeated operands or several commands, and the local ones.
_CUSTOM: Final[Mapping[str, Parser]] = MappingProxyType(
    {
        "add": parse_add,
        "alter": _alter,
        "backup": _backup,
        "cluster": _cluster,
        "create": _create,
        "del": _del,
        "delete": _del,
        "drop": _drop,
        "exit": _positional("exit", c.Exit),
        "getex": parse_getex,
        "grant": partial(_grant_or_revoke, "to", c.GrantRole, c.GrantPermission),
        "help": _positional("help", c.Help),
        "maintenance": _maintenance,
        "metrics": _metrics,
        "mget": _mget,
        "mset": _mset,
        "ping": _ping,
        "quit": _positional("exit", c.Exit),
        "read": parse_read,
        "restore": _restore,
        "revoke": partial(_grant_or_revoke, "from", c.RevokeRole, c.RevokePermission),
        "scan": parse_scan,
        "set": parse_set,
        "show": _show,
    }
)


def _parser_of(row: CommandSpec) -> Parser:
    root = row.keywords[0]
    if root in _CUSTOM:
        return _CUSTOM[root]
    is_shared = any(other.keywords[0] == root for other in COMMANDS if other is not row)
    if row.opcode is None or is_shared or "[" in row.usage:
        raise TypeError(f"the command {row.name} needs a parser of its own")
    kind = c.COMMAND_TYPES[row.opcode]
    return _positional(row.usage, kind, kind.spec.layout)


_PARSERS: Final[Mapping[str, Parser]] = MappingProxyType(
    {row.keywords[0]: _parser_of(row) for row in COMMANDS}
)

# Every word that a command can begin with.
ROOT_WORDS: Final = frozenset(_PARSERS)
