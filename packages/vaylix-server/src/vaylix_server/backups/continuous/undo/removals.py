"""An ordered map from keys to their removals, in little more memory than the keys take in a server.

As Python objects they would take three times as much. A native table also reuses the blocks that
the keys have left in the replayed state, but only for entries of the same size. So the order, the
time and the flag of each removal are kept in a journal beside the table. The position in that
journal takes the place of the entry's version, which no export prints.
"""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Final, TypeAlias

from msgspec.structs import replace

from vaylix_storage import Keyspace

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_storage import Entry


# When a key was removed, its entry until then, and whether that belonged to a lock.
Removal: TypeAlias = "tuple[int, Entry, bool]"
# A record of the journal: whether it is current, the flag, the time, and the size of the key,
# which follows.
_HEADER: Final = Struct("<??QI")


class KeyRemovals:
    """A removal for each key, in the order of a dict. An iteration may pop keys, but add none."""

    def __init__(self) -> None:
        self._table = Keyspace().table
        self._journal = bytearray()
        self._outdated_bytes = 0

    def __iter__(self) -> Iterator[bytes]:
        journal, offset = self._journal, 0
        while offset < len(journal):
            is_current, _, _, size = _HEADER.unpack_from(journal, offset)
            offset += _HEADER.size + size
            if is_current:
                yield bytes(journal[offset - size : offset])

    def __contains__(self, key: bytes) -> bool:
        return key in self._table

    def __getitem__(self, key: bytes) -> Removal:
        if (entry := self._table.find(key, 0)) is None:
            raise KeyError(key)
        _, is_held, time_ms, _ = _HEADER.unpack_from(self._journal, entry.version - 1)
        return time_ms, entry, is_held

    def __setitem__(self, key: bytes, removal: Removal) -> None:
        if (known := self._table.find(key, 0)) is not None:
            time_ms, entry, is_held = removal
            _HEADER.pack_into(self._journal, known.version - 1, 1, is_held, time_ms, len(key))
            self._table.put(key, replace(entry, version=known.version))
            return
        # A lock can be removed and written again millions of times.
        if 2 * self._outdated_bytes > len(self._journal):
            compacted = bytearray()
            for current in self:
                self._append(compacted, current, self[current])
            self._journal, self._outdated_bytes = compacted, 0
        self._append(self._journal, key, removal)

    def pop(self, key: bytes) -> Removal:
        """Remove a key, and return its removal; raises KeyError."""
        _, entry, _ = removal = self[key]
        self._table.drop(key)
        self._journal[entry.version - 1] = False
        self._outdated_bytes += _HEADER.size + len(key)
        if not self._table.entry_count:
            self._journal, self._outdated_bytes = bytearray(), 0
        return removal

    def among(self, keys: Iterable[bytes]) -> Iterator[bytes]:
        """Yield those of the keys that it has."""
        return filter(self._table.__contains__, keys)

    def _append(self, journal: bytearray, key: bytes, removal: Removal) -> None:
        time_ms, entry, is_held = removal
        self._table.put(key, replace(entry, version=len(journal) + 1))
        journal += _HEADER.pack(1, is_held, time_ms, len(key)) + key
