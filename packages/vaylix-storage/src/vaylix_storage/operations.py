"""The properties of each command of `vaylix_storage.commands`: keys, writes and results."""

from vaylix_storage.keyspace._operations import (
    OPERATIONS,
    Access,
    is_write,
    keys_of,
    returns_data,
    value_keys_of,
)

__all__ = ["OPERATIONS", "Access", "is_write", "keys_of", "returns_data", "value_keys_of"]
