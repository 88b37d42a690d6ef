"""CONFIG GET, MEMORY USAGE, WAIT, WAITAOF, TIME and ACL WHOAMI, as far as they have a meaning."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol.redis_keys import DATABASE_COUNT, stored_key
from vaylix_resp._commands._numbers import parse_integer
from vaylix_resp._commands.patterns import Pattern
from vaylix_resp._commands.sizes import too_large
from vaylix_resp._keyless._info import eviction_policy
from vaylix_resp._keyless._model import pre_encoded, unknown_subcommand
from vaylix_resp._wire.values import Error, error_of

if TYPE_CHECKING:
    from vaylix_resp._keyless._model import Connection, Exchange
    from vaylix_resp._wire.values import Value

_CONFIG_PATTERN_BYTES_MAX: Final = 1024


def config(connection: Connection, arguments: list[bytes]) -> Value:
    """CONFIG GET pattern [pattern ...]."""
    if arguments[1].upper() != b"GET" or not arguments[2:]:
        raise unknown_subcommand(arguments, "CONFIG GET; its settings are flags of the server")
    if sum(map(len, arguments[2:])) + len(arguments) > _CONFIG_PATTERN_BYTES_MAX:
        raise Error(f"ERR the patterns of CONFIG GET may have {_CONFIG_PATTERN_BYTES_MAX} bytes")
    settings = connection.settings
    parameters: dict[bytes, object] = {
        b"appendfsync": "always" if connection.sync_policy == "sync" else "no",
        b"appendonly": "yes" if connection.has_log else "no",
        b"cluster-enabled": "no",
        b"databases": DATABASE_COUNT,
        b"maxclients": settings.max_connections,
        b"maxmemory": settings.max_memory_bytes or 0,
        b"maxmemory-policy": eviction_policy(connection),
        b"notify-keyspace-events": "",
        b"proto-max-bulk-len": settings.max_value_bytes,
        b"save": "",
        b"timeout": settings.idle_timeout_seconds or 0,
    }
    patterns = [Pattern(text.lower()) for text in arguments[2:]]
    return pre_encoded(
        {
            name: str(value).encode()
            for name, value in parameters.items()
            if any(pattern.matches(name) for pattern in patterns)
        }
    )


def memory(connection: Connection, arguments: list[bytes]) -> Exchange:
    """MEMORY USAGE key [SAMPLES count]: the bytes with which the memory limit counts a key."""
    match [arguments[1].upper(), *arguments[2:]]:
        case [b"USAGE", key]:
            pass
        case [b"USAGE", key, option, count] if option.upper() == b"SAMPLES":
            parse_integer(count)
        case _:
            raise unknown_subcommand(arguments, "MEMORY USAGE")
    if len(key) > (limit := connection.settings.max_key_bytes):
        raise error_of(too_large("bytes in a key", len(key), limit, "key-bytes"))
    stored = stored_key(connection.database, key)
    reply = yield vtp.Read((stored,))
    if isinstance(reply, vtp.ErrorReply):
        raise error_of(reply)
    assert isinstance(reply, vtp.Items)
    if (value := reply.items[0].value) is None:
        return None
    return len(stored) + len(value) + connection.status.key_overhead_bytes


def wait(connection: Connection, arguments: list[bytes]) -> Value:
    """WAIT replicas timeout. It never blocks: the replies to writes have waited for the copies."""
    _check_wait(arguments[1:])
    return connection.status.copy_count() - 1


def wait_for_disks(connection: Connection, arguments: list[bytes]) -> Value:
    """WAITAOF local replicas timeout, which never blocks either.

    A follower, too, has a write on its own disk: it replies only after it has applied the write.
    """
    if parse_integer(arguments[1]) not in (0, 1):
        raise Error("ERR value is out of range, value must between 0 and 1")
    _check_wait(arguments[2:])
    if arguments[1] == b"1" and not connection.has_log:
        raise Error("ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.")
    # The server does not know when a data engine syncs.
    if connection.sync_policy != "sync" or connection.settings.data_engine is not None:
        return [0, 0]
    return [1, connection.status.copy_count() - 1]


def _check_wait(operands: list[bytes]) -> None:
    _, timeout_ms = map(parse_integer, operands)
    if timeout_ms < 0:
        raise Error("ERR timeout is negative")


def wall_time(_connection: Connection, _arguments: list[bytes]) -> Value:
    """TIME."""
    return [b"%d" % part for part in divmod(time.time_ns() // 1000, 1_000_000)]


def acl(connection: Connection, arguments: list[bytes]) -> Value:
    """ACL WHOAMI."""
    if [word.upper() for word in arguments[1:]] != [b"WHOAMI"]:
        raise unknown_subcommand(arguments, "ACL WHOAMI; manage users with vaylix-client")
    return (connection.client.username or "default").encode()
