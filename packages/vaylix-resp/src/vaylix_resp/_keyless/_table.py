"""The table of the commands without keys; COMMAND; and the errors for commands that are missing."""

from __future__ import annotations

from functools import cache
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from vaylix_resp._commands._strings import wrong_arity
from vaylix_resp._commands._table import COMMANDS, DataCommand
from vaylix_resp._keyless import _clients as clients
from vaylix_resp._keyless import _connection as connection
from vaylix_resp._keyless import _info as info
from vaylix_resp._keyless import _keyspace as keyspace
from vaylix_resp._keyless import _reports as reports
from vaylix_resp._keyless._model import KeylessCommand, pre_encoded, unknown_subcommand
from vaylix_resp._wire.values import Encoded, Error, Status, quoted

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_resp._keyless._model import Connection
    from vaylix_resp._wire.values import Value

_MISSING: Final = {
    "expiry of fields": b"HEXPIRE HPEXPIRE HEXPIREAT HPEXPIREAT HTTL HPTTL HEXPIRETIME "
    b"HPEXPIRETIME HPERSIST HGETEX HSETEX",
    "lists": b"LPUSH RPUSH LPUSHX RPUSHX LPOP RPOP BLPOP BRPOP LMPOP BLMPOP LLEN LRANGE LINDEX "
    b"LSET LREM LTRIM LINSERT LPOS LMOVE BLMOVE RPOPLPUSH BRPOPLPUSH",
    "sets": b"SADD SREM SMEMBERS SISMEMBER SMISMEMBER SCARD SPOP SRANDMEMBER SMOVE SSCAN SINTER "
    b"SUNION SDIFF SINTERSTORE SUNIONSTORE SDIFFSTORE",
    "sorted sets": b"ZADD ZREM ZCARD ZCOUNT ZSCORE ZINCRBY ZRANK ZREVRANK ZRANGE ZREVRANGE ZSCAN "
    b"ZRANGEBYSCORE ZREVRANGEBYSCORE ZREMRANGEBYSCORE ZREMRANGEBYRANK ZPOPMIN ZPOPMAX BZPOPMIN",
    "streams": b"XADD XREAD XREADGROUP XRANGE XREVRANGE XLEN XDEL XTRIM XGROUP XACK XINFO",
    "bitmaps": b"SETBIT GETBIT BITCOUNT BITPOS BITOP BITFIELD",
    "HyperLogLogs": b"PFADD PFCOUNT PFMERGE",
    "geospatial indexes": b"GEOADD GEOPOS GEODIST GEOSEARCH GEORADIUS",
    "pub/sub": b"PUBLISH SUBSCRIBE UNSUBSCRIBE PSUBSCRIBE PUNSUBSCRIBE SPUBLISH SSUBSCRIBE PUBSUB",
}
_INSTEAD: Final = {
    b"RANDOMKEY": "SCAN",
    b"HRANDFIELD": "HKEYS",
    b"HGETDEL": "HGET and HDEL within MULTI",
    b"SWAPDB": "SELECT to change between databases",
}
_FEATURES: Final = {name: feature for feature, names in _MISSING.items() for name in names.split()}
# Of a command that this package answers itself; it bounds the time that the command takes.
_OPERANDS_MAX: Final = 1025


def find_keyless(arguments: list[bytes]) -> KeylessCommand | None:
    """Return the command that the first argument names; raise `Error` for a wrong arity."""
    command = KEYLESS_COMMANDS.get(arguments[0].upper())
    if command is None:
        return None
    if len(arguments) != command.arity and not 0 < -command.arity <= len(arguments):
        raise wrong_arity(command.name)
    if len(arguments) - 1 > _OPERANDS_MAX and (command.answer or command.exchange):
        raise Error(f"ERR {command.name} takes {_OPERANDS_MAX} arguments at most")
    return _CLIENT_LIST if command.name == "CLIENT" and arguments[1].upper() == b"LIST" else command


def known_name(name: bytes) -> str:
    """Return a name in upper case for the audit log; any other word may be a secret."""
    is_known = name in COMMANDS or name in KEYLESS_COMMANDS or name in _FEATURES
    return name.decode() if is_known else "UNKNOWN"


def unknown_command(name: bytes) -> Error:
    """Return the error for a command that is in no table. Clients look for its first words."""
    feature = _FEATURES.get(name.upper())
    why = "" if feature is None else f"; Vaylix stores strings and hashes, and has no {feature}"
    if name.upper() in _INSTEAD:
        why = f"; Vaylix does not have it, so use {_INSTEAD[name.upper()]}"
    return Error(f"ERR unknown command {quoted(name)}{why}")


def _describe(_connection: Connection, arguments: list[bytes]) -> Value:
    """COMMAND, with COUNT, LIST, INFO and DOCS."""
    match [word.upper() for word in arguments[1:]]:
        case [] | [b"INFO"]:
            return _joined([_encoded_information(name) for name in _KNOWN])
        case [b"INFO", *names]:
            return _joined(
                [_encoded_information(name if name in _KNOWN else None) for name in names]
            )
        case [b"COUNT"]:
            return len(_KNOWN)
        case [b"LIST"]:
            return pre_encoded([name.lower() for name in _KNOWN])
        case [b"DOCS", *names]:
            return pre_encoded(
                {name.lower(): _docs(_KNOWN[name]) for name in names or _KNOWN if name in _KNOWN}
            )
    raise unknown_subcommand(arguments, "COMMAND COUNT, DOCS, INFO and LIST")


@cache
def _encoded_information(name: bytes | None) -> Encoded:
    return pre_encoded(None if name is None else _information(_KNOWN[name]))


def _joined(items: list[Encoded]) -> Encoded:
    head = b"*%d\r\n" % len(items)
    return Encoded(
        b"".join([head, *[item.resp2 for item in items]]),
        b"".join([head, *[item.resp3 for item in items]]),
    )


def _information(command: DataCommand | KeylessCommand) -> Value:
    positions = [0, 0, 0]
    if command.name == "MOVE":
        # Its second key is the destination that `with_stored_keys` makes of the database.
        positions = [1, 1, 1]
    elif isinstance(command, DataCommand):
        positions = [1, command.last_key, command.key_step]
    elif command.name == "WATCH":
        positions = [1, -1, 1]
    flags: list[Value] = [Status(flag) for flag in command.flags]
    # The empty lists: ACL categories, tips, key specifications and subcommands.
    return [command.name.lower().encode(), command.arity, flags, *positions, [], [], [], []]


def _docs(command: DataCommand | KeylessCommand) -> Value:
    return {
        b"summary": b"As %b in Redis." % command.name.encode(),
        b"group": command.group.encode(),
    }


_ANYBODY: Final = ("fast", "no_auth")
_FAST: Final = ("fast",)
_SCRIPT: Final = ("noscript", "movablekeys")
# Unlike the other subcommands, it asks the server.
_CLIENT_LIST: Final = KeylessCommand("CLIENT", -2, "connection", exchange=clients.list_clients)
_ALL: Final = (
    KeylessCommand("HELLO", -1, "connection", _ANYBODY, exchange=connection.hello),
    KeylessCommand("AUTH", -2, "connection", _ANYBODY, exchange=connection.auth),
    KeylessCommand("RESET", 1, "connection", _ANYBODY, exchange=connection.reset),
    KeylessCommand("QUIT", -1, "connection", _ANYBODY),
    KeylessCommand("PING", -1, "connection", _FAST, connection.ping),
    KeylessCommand("ECHO", 2, "connection", _FAST, connection.echo),
    KeylessCommand("SELECT", 2, "connection", _FAST, connection.select),
    KeylessCommand("READONLY", 1, "connection", _FAST, connection.read_mode),
    KeylessCommand("READWRITE", 1, "connection", _FAST, connection.read_mode),
    KeylessCommand("CLIENT", -2, "connection", (), connection.client),
    KeylessCommand("SCAN", -2, "generic", ("readonly",), exchange=keyspace.scan),
    KeylessCommand("KEYS", 2, "generic", ("readonly",), exchange=keyspace.keys),
    KeylessCommand("DBSIZE", 1, "server", ("readonly", "fast"), exchange=keyspace.count_keys),
    KeylessCommand("FLUSHDB", -1, "server", ("write",), exchange=keyspace.flush_database),
    KeylessCommand("FLUSHALL", -1, "server", ("write",), exchange=keyspace.flush_all),
    KeylessCommand("INFO", -1, "server", exchange=info.info),
    KeylessCommand("SLOWLOG", -2, "server", exchange=clients.slow_log),
    KeylessCommand("MEMORY", -2, "server", ("readonly",), exchange=reports.memory),
    KeylessCommand("WAIT", 3, "generic", (), reports.wait),
    KeylessCommand("WAITAOF", 4, "generic", (), reports.wait_for_disks),
    KeylessCommand("CONFIG", -2, "server", (), reports.config),
    KeylessCommand("COMMAND", -1, "server", (), _describe),
    KeylessCommand("TIME", 1, "server", _FAST, reports.wall_time),
    KeylessCommand("ROLE", 1, "server", _FAST, info.role),
    KeylessCommand("ACL", -2, "server", (), reports.acl),
    KeylessCommand("MULTI", 1, "transactions", _FAST),
    KeylessCommand("EXEC", 1, "transactions"),
    KeylessCommand("DISCARD", 1, "transactions", _FAST),
    KeylessCommand("WATCH", -2, "transactions", _FAST),
    KeylessCommand("UNWATCH", 1, "transactions", _FAST),
    KeylessCommand("EVAL", -3, "scripting", _SCRIPT),
    KeylessCommand("EVALSHA", -3, "scripting", _SCRIPT),
    KeylessCommand("EVAL_RO", -3, "scripting", ("readonly", *_SCRIPT)),
    KeylessCommand("EVALSHA_RO", -3, "scripting", ("readonly", *_SCRIPT)),
    KeylessCommand("SCRIPT", -2, "scripting"),
)
# By name in upper case.
KEYLESS_COMMANDS: Final[Mapping[bytes, KeylessCommand]] = MappingProxyType(
    {command.name.encode(): command for command in _ALL}
)
_KNOWN: Final[Mapping[bytes, DataCommand | KeylessCommand]] = {**COMMANDS, **KEYLESS_COMMANDS}
