"""How an eviction is logged: as a transaction that any node with revisions applies as a delete.

Its guard is the revision of the key, so a key that was written since its choice stays. A version
would not do: it starts again at 1 when a key is deleted and then created, for example as a lock.

The delete is a SET with a lifetime of 0. Its value is never stored, and lets the backup tools tell
an eviction from the delete of a client.
"""

from __future__ import annotations

from typing import Final

from vaylix_storage.commands import Atomic, Bounded, Command, RevisionGuard, Set, SetOptions

EVICTION_MARK: Final = "␛evicted".encode()
# A failed guard returns the value, which nobody reads. This bound spares the copy of a large one.
_REPLY_BYTES_MAX: Final = 16_384
_NO_LIFETIME: Final = SetOptions(ttl_ms=0)


def eviction_of(key: bytes, revision: int) -> Command:
    """Return the command that evicts a key if it still has this revision."""
    delete = Set(key, EVICTION_MARK, _NO_LIFETIME)
    return Bounded(Atomic((RevisionGuard(key, revision),), (delete,)), _REPLY_BYTES_MAX)


def is_eviction(command: Command) -> bool:
    """Return whether `eviction_of` has made a command."""
    match command:
        case Bounded(Atomic((RevisionGuard(key, revision),))):
            return command == eviction_of(key, revision)
    return False
