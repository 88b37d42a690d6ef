"""The keys that the HTTP port stores beside a key `K`: `K␛meta` and `K␛lock`.

The server's HTTP port offers Consul's API, in which a *session* can lock a key. When the session is
destroyed, no session can acquire that lock for a time, the *lock delay*. `␛` is the character
U+241B. These keys are a stored format, which the import and the locks of vaylix-client use, too.
"""

from __future__ import annotations

import re
from typing import Annotated, Final

import msgspec

__all__ = ["CLIENT_LOCK_OWNER", "LOCK", "META", "SESSIONS", "Lock", "Meta", "meta_of"]

META: Final = "␛meta".encode()
"""The suffix of the key that holds a `Meta`."""
LOCK: Final = "␛lock".encode()
"""The suffix of the key that exists while a session holds the lock, and during its lock delay."""
# The prefix of the keys that the HTTP port keeps for itself.
RESERVED: Final = b"@consul/"
SESSIONS: Final = RESERVED + b"sessions/"
"""A session is stored under this prefix plus its id, as a JSON object with `name` and `node`."""
CLIENT_LOCK_OWNER: Final = re.compile(rb"[0-9a-f]{32}:")
"""Matches the start of the value of a key that vaylix-client's `Client.lock` holds as a lock.

That start is the id of the lock's owner. It has this form in all releases.
"""


class Meta(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consul's `Flags` and `LockIndex` of a key, and whether its last write left it locked.

    `flags` is a number that the application chooses. `lock_index` counts how often the lock was
    acquired. A `Meta` is stored as a JSON array, in which further elements may follow.
    """

    flags: int
    lock_index: int
    was_held: bool


_DECODE_META: Final = msgspec.json.Decoder(Meta).decode


class Lock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The content of `K␛lock`: the session that holds the lock, and its lock delay.

    `session` is empty once that session is destroyed. The lock delay is the time for which no
    session can acquire the lock after that.
    """

    session: str
    delay_ms: Annotated[int, msgspec.Meta(ge=0, le=60_000)]


def meta_of(value: bytes | None) -> Meta | None:
    """Decode the value of a key `K␛meta`. Return None if `value` is None or malformed."""
    try:
        return None if value is None else _DECODE_META(value)
    except (ValueError, msgspec.DecodeError, RecursionError):
        return None
