"""A map from keys to their removals that takes about the memory of these keys in a server.

As Python objects they would take three times as much. A native table also reuses the blocks that
the keys have left in the replayed state, but only for entries of the same size. So the time and the
flag of a removal take the place of the entry's version, which no export prints.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

from msgspec.structs import replace

from vaylix_storage import Keyspace
from vaylix_storage.internal import SHARD_COUNT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_storage import Entry


# When a key was removed, its entry until then, and whether that belonged to a lock.
Removal: TypeAlias = "tuple[int, Entry, bool]"
# An export that a person reads is in order. To sort a large one would take a copy of all keys.
_SORTED_KEYS: Final = 10_000


class Removals:
    """The last removal of each key. An iteration may pop the key that it has reached."""

    def __init__(self) -> None:
        self._table = Keyspace().table

    def __iter__(self) -> Iterator[bytes]:
        if not self._table.entry_count:
            return
        shard = -1
        while (shard := self._table.next_filled(shard + 1)) < SHARD_COUNT:
            yield from self._table.keys_in(shard)

    def by_time(self) -> Iterable[bytes]:
        """Return the keys in the order of their removals, unless they are too many to sort."""
        if self._table.entry_count > _SORTED_KEYS:
            return self
        return sorted(self, key=lambda key: (self[key][0], key))

    def __contains__(self, key: bytes) -> bool:
        return key in self._table

    def __getitem__(self, key: bytes) -> Removal:
        if (entry := self._table.find(key, 0)) is None:
            raise KeyError(key)
        time_ms, is_held = divmod(entry.version - 1, 2)
        return time_ms, entry, bool(is_held)

    def __setitem__(self, key: bytes, removal: Removal) -> None:
        time_ms, entry, is_held = removal
        self._table.put(key, replace(entry, version=1 + 2 * time_ms + is_held))

    def pop(self, key: bytes) -> Removal:
        """Remove a key, and return its removal; raises KeyError."""
        removal = self[key]
        self._table.drop(key)
        return removal

    def among(self, keys: Iterable[bytes]) -> Iterator[bytes]:
        """Yield those of the keys that it has."""
        return filter(self._table.__contains__, keys)
