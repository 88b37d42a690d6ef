"""The size of the stored values that a request would return, before it is carried out."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_protocol.port_commands import ExecEach
    from vaylix_storage import Keyspace

# From this size on, the plugin evaluates a transaction on a copy of its keys. That way reserves
# memory for the reply before it reads the values.
TRANSACTION_VALUE_BYTES_MAX: Final[int] = vtp.FRAME_BYTES_MAX // 2


def returned_keys(transaction: ExecEach) -> list[bytes]:
    """Return the keys whose values a transaction returns."""
    keys: list[bytes] = []
    for part in transaction.commands:
        if type(part) is vtp.MGet:
            keys += part.keys
        elif isinstance(part, (vtp.Get, vtp.GetDel, vtp.GetEx)) or (
            isinstance(part, vtp.Set) and part.return_previous
        ):
            keys.append(part.key)
    return keys


def stored_bytes(keyspace: Keyspace, keys: Sequence[bytes], now_ms: int, enough_bytes: int) -> int:
    """Return the size of the values of keys, counted until it reaches `enough_bytes`."""
    value_bytes = 0
    for key in keys:
        value_bytes += len(keyspace.get(key, now_ms) or b"")
        # The native table copies each value.
        if value_bytes >= enough_bytes:
            break
    return value_bytes
