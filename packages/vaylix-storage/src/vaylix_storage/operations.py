"""What there is to know about each log command: its keys, whether it writes, what it returns."""

from vaylix_storage.keyspace._operations import (
    OPERATIONS,
    Access,
    Operands,
    Operation,
    Returns,
    is_write,
    keys_of,
    returns_data,
    value_keys_of,
)

__all__ = [
    "OPERATIONS",
    "Access",
    "Operands",
    "Operation",
    "Returns",
    "is_write",
    "keys_of",
    "returns_data",
    "value_keys_of",
]
