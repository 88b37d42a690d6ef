"""INFO, CONFIG GET, ROLE, TIME and ACL WHOAMI: what tools ask, as far as it has a meaning here."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
import vaylix_server
from vaylix_resp._keyless._model import REDIS_VERSION, unknown_subcommand
from vaylix_resp._patterns import Pattern
from vaylix_resp._values import Error, Text, error_of

if TYPE_CHECKING:
    from vaylix_resp._keyless._model import Connection, Exchange
    from vaylix_resp._values import Value
    from vaylix_server import Settings

_EVERY_SECTION: Final = frozenset((b"all", b"default", b"everything"))
_CONFIG_PATTERN_BYTES_MAX: Final = 1024
# Section and name of a field in Redis, and its name in Vaylix's INFO.
_MEASURED: Final = (
    ("Server", "uptime_in_seconds", "usage.uptime_seconds"),
    ("Clients", "connected_clients", "metrics.vaylix.server.connection.active"),
    ("Memory", "used_memory", "usage.memory_bytes"),
    ("Memory", "used_memory_rss", "usage.memory_bytes"),
    ("Memory", "maxmemory", "usage.memory_limit_bytes"),
    ("Stats", "total_connections_received", "metrics.vaylix.server.connection.accepted.count"),
    ("Stats", "total_commands_processed", "metrics.vaylix.server.request.count"),
    ("Stats", "total_error_replies", "usage.error_replies"),
    ("Stats", "expired_keys", "metrics.vaylix.storage.expired.key.removed.count"),
)


def info(connection: Connection, arguments: list[bytes]) -> Exchange:
    """INFO [section ...]. Clients ask it when they connect, so only figures need a permission."""
    sections = _fixed_sections(connection.settings)
    reply = yield vtp.Info()
    if isinstance(reply, vtp.Entries):
        fields = {name.decode(): value.decode() for name, value in reply.pairs if value != b"none"}
        for section, name, source in _MEASURED:
            if source in fields:
                sections[section][name] = fields[source]
        # Nothing counts the keys that expire.
        if (key_count := fields.get("storage.key_count", "0")) != "0":
            sections["Keyspace"]["db0"] = f"keys={key_count}"
    elif isinstance(reply, vtp.ErrorReply) and reply.code != vtp.ErrorCode.PERMISSION_DENIED.code:
        raise error_of(reply)
    wanted = {word.lower() for word in arguments[1:]}
    return Text(
        "\r\n".join(
            f"# {section}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in shown.items())
            for section, shown in sections.items()
            if not wanted or wanted & _EVERY_SECTION or section.lower().encode() in wanted
        )
    )


def _fixed_sections(settings: Settings) -> dict[str, dict[str, object]]:
    return {
        "Server": {
            "redis_version": REDIS_VERSION,
            "server_name": "vaylix",
            "vaylix_version": vaylix_server.__version__,
            "redis_mode": "standalone",
        },
        "Clients": {"maxclients": settings.max_connections},
        "Memory": {"maxmemory_policy": "noeviction"},
        "Persistence": {"loading": 0, "aof_enabled": int(_has_log(settings))},
        "Stats": {"evicted_keys": 0},
        # Every node accepts writes, and none has replicas that speak Redis's protocol.
        "Replication": {"role": "master", "connected_slaves": 0},
        "Cluster": {"cluster_enabled": 0},
        "Keyspace": {},
    }


def _has_log(settings: Settings) -> bool:
    return settings.storage_backend != "memory"


def config(connection: Connection, arguments: list[bytes]) -> Value:
    """CONFIG GET pattern [pattern ...]."""
    if arguments[1].upper() != b"GET" or not arguments[2:]:
        raise unknown_subcommand(arguments, "CONFIG GET; its settings are flags of the server")
    if sum(map(len, arguments[2:])) + len(arguments) > _CONFIG_PATTERN_BYTES_MAX:
        raise Error(f"ERR the patterns of CONFIG GET may have {_CONFIG_PATTERN_BYTES_MAX} bytes")
    settings = connection.settings
    parameters: dict[bytes, object] = {
        b"appendfsync": "always" if _has_log(settings) and settings.wal_sync == "sync" else "no",
        b"appendonly": "yes" if _has_log(settings) else "no",
        b"cluster-enabled": "no",
        b"databases": 1,
        b"maxclients": settings.max_connections,
        b"maxmemory": settings.max_memory_bytes or 0,
        b"maxmemory-policy": "noeviction",
        b"notify-keyspace-events": "",
        b"proto-max-bulk-len": settings.max_value_bytes,
        b"save": "",
        b"timeout": settings.idle_timeout_seconds or 0,
    }
    patterns = [Pattern(text.lower()) for text in arguments[2:]]
    return {
        name: str(value).encode()
        for name, value in parameters.items()
        if any(pattern.matches(name) for pattern in patterns)
    }


def role(_connection: Connection, _arguments: list[bytes]) -> Value:
    """ROLE, as in INFO."""
    return [b"master", 0, []]


def wall_time(_connection: Connection, _arguments: list[bytes]) -> Value:
    """TIME."""
    return [b"%d" % part for part in divmod(time.time_ns() // 1000, 1_000_000)]


def acl(connection: Connection, arguments: list[bytes]) -> Value:
    """ACL WHOAMI."""
    if [word.upper() for word in arguments[1:]] != [b"WHOAMI"]:
        raise unknown_subcommand(arguments, "ACL WHOAMI; manage users with vaylix-client")
    return (connection.client.username or "default").encode()
