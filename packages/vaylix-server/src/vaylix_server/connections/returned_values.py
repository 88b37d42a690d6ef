"""The size of the stored values that a request would return, before it is carried out."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast, get_args

import vaylix_protocol as vtp
from vaylix_protocol import port_commands as port
from vaylix_storage import commands as log

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_storage import Keyspace

# From this size on, the plugin evaluates a transaction on a copy of its keys. That way reserves
# memory for the reply before it reads the values.
TRANSACTION_VALUE_BYTES_MAX: Final[int] = vtp.FRAME_BYTES_MAX // 2
_ON_MAPS: Final = frozenset(
    (port.MapSet, port.MapDel, port.MapAdd, port.MapGet, port.MapLen, *get_args(log.MapCommand))
)


def returned_keys(transaction: port.ExecEach, *, with_fields: bool = True) -> list[bytes]:
    """Return the keys whose values a transaction returns; `with_fields`, also in part."""
    keys: list[bytes] = []
    for part in transaction.commands:
        if type(part) is vtp.MGet:
            keys += part.keys
        elif type(part) is port.MapGet:
            keys += map_keys(part) if with_fields or not part.names else []
        elif isinstance(part, (vtp.Get, vtp.GetDel, vtp.GetEx)) or (
            isinstance(part, vtp.Set) and part.return_previous
        ):
            keys.append(part.key)
    return keys


def map_keys(command: object) -> list[bytes]:
    """Return the key of a request or log command on a hash; nothing for other commands.

    Without native code, each such command copies its hash. A key is repeated for each repeated
    field of a read.
    """
    if type(command) not in _ON_MAPS:
        return []
    on_map = cast("log.MapCommand", command)
    names = on_map.names if isinstance(on_map, (port.MapGet, log.MapGet)) else ()
    return [on_map.key] * (1 + len(names) - len(set(names)))


def stored_bytes(keyspace: Keyspace, keys: Sequence[bytes], now_ms: int) -> int:
    """Return the size of the values of keys."""
    table = keyspace.table
    return sum([table.value_bytes(key, now_ms) for key in keys])
