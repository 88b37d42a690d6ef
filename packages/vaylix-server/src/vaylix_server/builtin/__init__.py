"""The features of the server itself, each a plugin like any other."""

from vaylix_server.builtin import (
    ack_modes,
    audit_sinks,
    backup_directory,
    storage_memory,
    storage_wal,
    transport_memory,
    transport_tcp,
)

__all__ = ["BUILTIN_PLUGINS"]

BUILTIN_PLUGINS = (
    ("builtin.ack_modes", ack_modes),
    ("builtin.audit_sinks", audit_sinks),
    ("builtin.backup_directory", backup_directory),
    ("builtin.storage_memory", storage_memory),
    ("builtin.storage_wal", storage_wal),
    ("builtin.transport_memory", transport_memory),
    ("builtin.transport_tcp", transport_tcp),
)
