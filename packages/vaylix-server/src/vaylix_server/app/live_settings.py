"""What a server derives from the settings that a reload may change.

A live setting that is read from `Services.settings` at each use needs nothing here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol import Capabilities, Compression, ConnectionSettings
from vaylix_server.access import KeyCover
from vaylix_server.access.authenticator import lockout_policy_of
from vaylix_server.limits.budget import budget_bytes
from vaylix_server.limits.memory import container_limit
from vaylix_server.settings.audit import parse_key_patterns
from vaylix_server.settings.kinds import U64
from vaylix_server.settings.limits import parse_caches, parse_quotas

if TYPE_CHECKING:
    from vaylix_server.commands.services import Services
    from vaylix_server.connections.registry import SessionRegistry
    from vaylix_server.settings import Settings
    from vaylix_storage.internal import Table


def follow_settings(services: Services, registry: SessionRegistry) -> None:
    """Let all parts, and the open connections from their next request on, follow the settings."""
    settings, trail, cluster = services.settings, services.audit, services.cluster
    services.log.set_format(
        as_json=settings.log_format == "json", timestamps=settings.log_timestamps
    )
    services.audited_keys = audited_keys_of(settings)
    services.protocol_settings = protocol_settings_of(settings, is_member=cluster is not None)
    services.slow_log.threshold_seconds = settings.slow_command_threshold_ms / 1000
    services.backups.retention.count = settings.backup_retain
    services.authenticator.lockouts.policy = lockout_policy_of(settings)
    if cluster is not None:
        cluster.lockout.table.policy = lockout_policy_of(settings)
    if trail is not None:
        trail.blocks = settings.audit_fail_policy == "block"
    if services.diagnostics.backup is not None:
        services.diagnostics.backup.interval_seconds = settings.backup_interval_seconds
    follow_memory_limit(services)
    set_quotas(services.keyspace.table, settings, services.diagnostics.usage.memory_limit_bytes)
    registry.slots = settings.max_connections
    for client in services.clients.values():
        client.adopt_settings()


def follow_memory_limit(services: Services) -> None:
    """Give the memory limit and the budget the size of the settings, or of the container."""
    try:
        limit_bytes = memory_limit_of(services.settings)
    except OSError:
        # An overloaded server keeps its limit.
        return
    usage = services.diagnostics.usage
    if limit_bytes != usage.memory_limit_bytes:
        size = "removed" if limit_bytes is None else f"now {limit_bytes} bytes"
        services.log.info("server.memory", f"the memory limit is {size}")
        usage.memory_limit_bytes = limit_bytes
        services.memory.resize(limit_bytes)
        services.budget.resize(budget_bytes(limit_bytes))
        set_quotas(services.keyspace.table, services.settings, limit_bytes)


def memory_limit_of(settings: Settings) -> int | None:
    """Return the memory limit in bytes, None for no limit."""
    return settings.max_memory_bytes or container_limit()


def set_quotas(table: Table, settings: Settings, limit_bytes: int | None) -> None:
    """Give a table the quotas of the settings; see `Table.count_shard`."""
    quotas, caches = parse_quotas(settings.memory_quotas), parse_caches(settings.memory_quotas)
    # Eviction follows the writes, so a cache needs capacity for all requests in progress.
    budget = budget_bytes(limit_bytes)
    ceilings = {prefix: min(size + budget, U64) for prefix, size in caches.items()}
    table.set_quotas(tuple((dict(quotas) | ceilings).items()), caches)


def audited_keys_of(settings: Settings) -> KeyCover | None:
    """Return the keys of `--audit-keys`, None without that setting."""
    return KeyCover(patterns) if (patterns := parse_key_patterns(settings.audit_keys)) else None


def protocol_settings_of(settings: Settings, *, is_member: bool) -> ConnectionSettings:
    """Return what the server offers in the hello of a connection."""
    compression = Compression.NONE if settings.disable_compression else Compression.ZSTD
    capabilities = Capabilities.ALL | Capabilities.RECOVERY if is_member else Capabilities.ALL
    if settings.tls_client_user is not None:
        capabilities |= Capabilities.CERTIFICATE_LOGIN
    if settings.data_engine is None:
        capabilities |= Capabilities.LOCK_TURNS | Capabilities.LOCK_TICKETS
    # Decoding a call's requests holds the loop, and a few bytes can expand to thousands of keys.
    return ConnectionSettings(
        capabilities=capabilities, compression=compression, expanded_bytes_max=64 * 1024
    )
