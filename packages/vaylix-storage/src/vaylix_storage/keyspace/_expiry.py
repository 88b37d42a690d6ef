"""Keys in the order of a number: the time at which they expire, or their position in a SCAN.

A heap could neither count the keys that are due without popping them nor forget a key whose time to
live changed. Here counting costs one step per block, even with a million keys due at once.

An item is a string of bytes: the time, big-endian, then the key. So items sort by time, take
half of what a tuple takes, and are nothing to the garbage collector (see `_entry`).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from vaylix_storage.keyspace._sorted_set import BLOCK_ITEMS_MAX, SortedSet

if TYPE_CHECKING:
    from collections.abc import Iterator

_TIME_BYTES: Final = 8


def expiry_item(expires_at_ms: int, key: bytes) -> bytes:
    """Return the item of a key; for `ExpiryIndex.add_many`."""
    return expires_at_ms.to_bytes(_TIME_BYTES, "big") + key


class ExpiryIndex(SortedSet):
    """A set of keys with the absolute time, in ms and up to 2**64 - 1, at which each expires."""

    __slots__ = ()

    def add(self, expires_at_ms: int, key: bytes) -> None:
        """Add a key with this time, unless it is there."""
        self.insert(expiry_item(expires_at_ms, key))

    def add_many(self, items: list[bytes]) -> None:
        """Fill an empty index; sorts the list."""
        assert not self._blocks
        items.sort()
        step = BLOCK_ITEMS_MAX // 2
        self._blocks = [items[start : start + step] for start in range(0, len(items), step)]
        self._bounds = [block[-1] for block in self._blocks]

    def remove(self, expires_at_ms: int, key: bytes) -> None:
        """Remove a key that is there with this time."""
        was_there = self.discard(expiry_item(expires_at_ms, key))
        assert was_there

    def due_count(self, now_ms: int) -> int:
        """Count the keys that expire at or before `now_ms`."""
        blocks = self._blocks
        if not blocks:
            return 0
        first_alive = expiry_item(now_ms + 1, b"")
        if blocks[0][0] >= first_alive:
            return 0
        whole = bisect_left(self._bounds, first_alive)
        count = sum(map(len, blocks[:whole]))
        if whole < len(blocks):
            count += bisect_left(blocks[whole], first_alive)
        return count

    def due(self, now_ms: int, keys_max: int) -> list[bytes]:
        """Return the first keys that are due, at most `keys_max`, perhaps fewer.

        The result is empty only when nothing is due.
        """
        block = self._blocks[0] if self._blocks else []
        count = min(bisect_left(block, expiry_item(now_ms + 1, b"")), keys_max)
        return [item[_TIME_BYTES:] for item in block[:count]]

    def between(self, after_ms: int, until_ms: int) -> Iterator[bytes]:
        """Yield the keys that expire after one time and not after another."""
        start, end = expiry_item(after_ms + 1, b""), expiry_item(until_ms + 1, b"")
        while items := [item for item in self.items_from(start) if item < end]:
            yield from (item[_TIME_BYTES:] for item in items)
            start = items[-1] + b"\0"

    def count(self) -> int:
        """Count the keys, in one step per block."""
        return sum(map(len, self._blocks))

    def times_at(self, ranks: list[int]) -> list[int]:
        """Return the times of the keys at these ranks in the order."""
        starts = [0, *accumulate(map(len, self._blocks))]
        times = []
        for rank in ranks:
            index = bisect_right(starts, rank) - 1
            item = self._blocks[index][rank - starts[index]]
            times.append(int.from_bytes(item[:_TIME_BYTES], "big"))
        return times

    def items(self) -> list[tuple[int, bytes]]:
        """Return all times and keys in order; for checks."""
        return [
            (int.from_bytes(item[:_TIME_BYTES], "big"), item[_TIME_BYTES:])
            for block in self._blocks
            for item in block
        ]
