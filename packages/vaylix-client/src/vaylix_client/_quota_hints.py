"""Names the limit behind "request exceeds configured quotas". Pure.

The server cannot name it, since Vaylix 0.9 has fixed that message and programs compare it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import asdict

from vaylix_protocol import ErrorCode, error_reply

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_protocol import Command


UNNAMED_QUOTA: Final = error_reply(ErrorCode.QUOTA_EXCEEDED)

# What each setting of the server counts, and its default.
_LIMITS: Final = {
    "max_key_bytes": ("bytes in a key or name", 1024),
    "max_value_bytes": ("bytes in a value", 262_144),
    "max_keys_per_batch": ("keys in a command", 256),
    "max_transaction_queue_len": ("commands in a transaction, counting MULTI", 128),
}
# The server limits the other texts of a command like keys.
_VALUE_FIELDS: Final = frozenset({"value", "password", "dump", "path", "address"})
_TRANSACTION_BYTES: Final = "the transaction is larger than 15 MiB"


def quota_hint(command: Command, info: Mapping[str, str], position: int = 0) -> str:
    """Return cause and remedy for a command that got `UNNAMED_QUOTA`; empty if unknown.

    `info` is the server's INFO. Without it, the hint names the defaults that the command exceeds,
    or else each limit that applies. `position` counts in a transaction, where MULTI has 1.
    """
    sizes = {**_sizes(command), "max_transaction_queue_len": position}
    exceeded, possible = [], []
    for name, (what, default) in _LIMITS.items():
        size, flag = sizes[name], "--" + name.replace("_", "-")
        if (limit := info.get(f"runtime.{name}", "")).isdecimal():
            if size > int(limit):
                exceeded.append(f"{size} {what}, but {flag} is {limit}")
        elif size > default:
            exceeded.append(f"{size} {what}, but {flag} is {default} by default")
        elif size > 1:
            possible.append(f"{flag} is below {size}")
    if exceeded:
        return f"{'; '.join(exceeded)}; send less, or raise the server's limit"
    if position:
        return ", or ".join([*possible, _TRANSACTION_BYTES]) + "; send less"
    return ", or ".join(possible) + "; send less, or raise the server's limit" if possible else ""


def _sizes(command: Command) -> dict[str, int]:
    fields = asdict(command)
    pairs = fields.get("pairs", ())
    keys = [*fields.get("keys", ()), *(key for key, _ in pairs)]
    values, batch_count = [value for _, value in pairs], len(keys)
    for name, content in fields.items():
        if isinstance(content, bytes | str):
            data = content.encode() if isinstance(content, str) else content
            (values if name in _VALUE_FIELDS else keys).append(data)
    return {
        "max_key_bytes": max(map(len, keys), default=0),
        "max_value_bytes": max(map(len, values), default=0),
        "max_keys_per_batch": batch_count,
    }
