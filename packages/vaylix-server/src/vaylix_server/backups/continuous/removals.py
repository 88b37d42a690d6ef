"""A map from keys to their removals that takes about the memory of these keys in a server.

As Python objects they would take three times as much. A native table also reuses the memory that
the keys have left in the replayed state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from vaylix_storage import Keyspace, make_entry
from vaylix_storage.internal import SHARD_COUNT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_storage import Entry


# When a key was removed, its entry until then, and whether that belonged to a lock.
Removal: TypeAlias = "tuple[int, Entry, bool]"
# An export that a person reads is in order. To sort a large one would take a copy of all keys.
_SORTED_KEYS: Final = 10_000
_ENCODE: Final = msgspec.msgpack.Encoder().encode
_DECODE: Final = msgspec.msgpack.Decoder(tuple[int, tuple[bytes, int, int, int, int], bool]).decode


class Removals:
    """The last removal of each key. An iteration may pop the key that it has reached."""

    def __init__(self) -> None:
        self._table = Keyspace().table

    def __iter__(self) -> Iterator[bytes]:
        if not self._table.entry_count:
            return
        keys: list[bytes] = []
        shard = -1
        while (shard := self._table.next_filled(shard + 1)) < SHARD_COUNT:
            keys += self._table.keys_in(shard)
            if len(keys) >= _SORTED_KEYS:
                yield from sorted(keys)
                keys = []
        yield from sorted(keys)

    def __contains__(self, key: bytes) -> bool:
        return key in self._table

    def __getitem__(self, key: bytes) -> Removal:
        if (record := self._table.value(key, 0)) is None:
            raise KeyError(key)
        time_ms, fields, is_held = _DECODE(record)
        return time_ms, make_entry(*fields), is_held

    def __setitem__(self, key: bytes, removal: Removal) -> None:
        time_ms, entry, is_held = removal
        fields = entry.value, entry.version, entry.expires_at_ms, entry.revision, entry.kind
        self._table.set_plain(key, _ENCODE((time_ms, fields, is_held)), 0)

    def pop(self, key: bytes) -> Removal:
        """Remove a key, and return its removal; raises KeyError."""
        removal = self[key]
        self._table.drop(key)
        return removal

    def among(self, keys: Iterable[bytes]) -> Iterator[bytes]:
        """Yield those of the keys that it has."""
        return filter(self._table.__contains__, keys)
