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
# Begins an owner id whose last 16 digits are a ticket. Clients of release 0.19 let a holder whose
# id begins with `fa12` go first, and race with any other. Their own ids are `fa12` and random
# digits, so the mark is too long for them to draw.
TICKET_MARK: Final = "fa12f1f0f1f0f1f0"
_TICKET: Final = re.compile(TICKET_MARK.encode() + rb"([0-9a-f]{16}):")
# Consul's clients mark a mere lock with these flags, and delete it whatever its value is.
_CONSUL_LOCK_FLAGS: Final = 0x2DDCCBC058A50C18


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


def is_leftover(value: bytes, revision: int, meta_value: bytes | None, meta_revision: int) -> bool:
    """Return whether the HTTP port has last written a key, as a lock and nothing else."""
    meta = meta_of(meta_value)
    if meta is None or not meta.lock_index or meta_revision < revision:
        return False
    return meta.flags == _CONSUL_LOCK_FLAGS or not (meta.flags or value)


def ticket_of(value: bytes | None) -> int:
    """Return the ticket in the value of a lock, which names its owner in the queue; 0 for none."""
    match = _TICKET.match(value or b"")
    return 0 if match is None else int(match[1], 16)
