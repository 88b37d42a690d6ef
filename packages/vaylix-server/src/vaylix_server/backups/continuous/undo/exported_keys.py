"""Which keys of a restored state `vaylix backup export` prints.

An earlier state is imported into a running server, where a holder of that time may have released
its lock since. No client would release it again, so the holders are left out.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_protocol.consul_keys import CLIENT_LOCK_OWNER, LOCK, META, SESSIONS, Lock
from vaylix_storage.internal import SHARD_COUNT

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_storage import Entry, Keyspace


class _Session(msgspec.Struct):
    deletes_keys: bool


_DECODE_LOCK: Final = msgspec.json.Decoder(Lock).decode
_DECODE_SESSION: Final = msgspec.json.Decoder(_Session).decode


def entries(keyspace: Keyspace, prefix: bytes, time_ms: int) -> Iterator[tuple[bytes, Entry]]:
    """Yield the live keys with a prefix."""
    # The client takes over a free HTTP lock only if `K␛meta` was not written before `K`.
    for is_meta in (False, True):
        shard = -1
        while (shard := keyspace.table.next_filled(shard + 1)) < SHARD_COUNT:
            for key in keyspace.table.keys_in(shard):
                is_wanted = key.startswith(prefix) and key.endswith(META) == is_meta
                if is_wanted and (entry := keyspace.table.find(key, time_ms)) is not None:
                    yield key, entry


def belongs_to_holder(
    keyspace: Keyspace,
    key: bytes,
    entry: Entry,
    time_ms: int,
    removed_lock: Callable[[bytes, Entry], bytes | None] = lambda _name, _entry: None,
) -> bool:
    """Return whether a key is a held lock or a session, or would be deleted with its session."""
    if key.endswith(LOCK) or key.startswith(SESSIONS):
        return True
    if entry.expires_at_ms and (owner := CLIENT_LOCK_OWNER.match(entry.value)):
        value = entry.value[owner.end() :]
        # With any other value, the key may be ordinary data.
        if not value or value.startswith("␛pid=".encode()):
            return True
    name = key.removesuffix(META) + LOCK
    if lock := keyspace.table.value(name, time_ms) or removed_lock(name, entry):
        # Other ports can write any value into these keys.
        with suppress(ValueError, msgspec.DecodeError, RecursionError):
            name = SESSIONS + _DECODE_LOCK(lock).session.encode()
            record = keyspace.table.value(name, time_ms) or b""
            return _DECODE_SESSION(record).deletes_keys
    return False
