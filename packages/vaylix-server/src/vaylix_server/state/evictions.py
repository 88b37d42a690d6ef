"""How an eviction is logged: as a transaction that any node with revisions applies as a delete.

Its guard is the revision of the key, so a key that was written since its choice stays. A version
would not do: it starts again at 1 when a key is deleted and then created, for example as a lock.

The delete is a SET with a lifetime of 0. Its value is never stored, and lets the backup tools tell
an eviction from the delete of a client.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from vaylix_server.state.keyspace_payload import decode_payload
from vaylix_storage import BatchKind
from vaylix_storage.commands import Atomic, Bounded, Command, RevisionGuard, Set, SetOptions
from vaylix_storage.operations import is_write, keys_of

if TYPE_CHECKING:
    from vaylix_storage import Batch

_MARK: Final = "␛evicted".encode()
# A failed guard returns the key's value, which an eviction does not need. This bound avoids copying
# a large value.
_REPLY_BYTES_MAX: Final = 16_384
_NO_LIFETIME: Final = SetOptions(ttl_ms=0)
_ENCODE: Final = msgspec.msgpack.Encoder().encode


def eviction_of(key: bytes, revision: int) -> Command:
    """Return the command that evicts a key if it still has this revision."""
    delete = Set(key, _MARK, _NO_LIFETIME)
    return Bounded(Atomic((RevisionGuard(key, revision),), (delete,)), _REPLY_BYTES_MAX)


def encode_evictions(revisions: dict[bytes, int]) -> bytes:
    """Return the encoded evictions of keys with these revisions, one behind the other.

    One encoded command is the template for all, since building each costs over twice as much.
    """
    start, rest = _ENCODE(eviction_of(b"key", 1)).split(_ENCODE(b"key") + _ENCODE(1))
    middle, end = rest.split(_ENCODE(b"key"))
    pairs = zip(map(_ENCODE, revisions), map(_ENCODE, revisions.values()), strict=True)
    return b"".join([b"".join((start, key, revision, middle, key, end)) for key, revision in pairs])


def is_eviction(command: Command) -> bool:
    """Return whether `eviction_of` has made a command."""
    match command:
        case Bounded(Atomic((RevisionGuard(key, revision),))):
            return command == eviction_of(key, revision)
    return False


def evicted_keys(batch: Batch) -> set[bytes]:
    """Return the keys that a batch tries to evict, and that no other write of it names."""
    if batch.kind != BatchKind.KEYSPACE or _MARK not in batch.payload:
        return set()
    evicted: set[bytes] = set()
    written: set[bytes] = set()
    for command in filter(is_write, decode_payload(batch.payload).commands):
        (evicted if is_eviction(command) else written).update(keys_of(command))
    return evicted - written
