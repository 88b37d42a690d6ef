"""The keys of a table in order, for prefixes. It never decides what a log entry does.

It is built in slices while the table changes: the table reports every key that comes or goes from
the start, and `build` adds those that were there before.
"""

from __future__ import annotations

from typing import Protocol

from vaylix_storage.keyspace._sorted_set import SortedSet


class Shards(Protocol):
    """What the index needs of a `Table`."""

    def __contains__(self, key: bytes) -> bool: ...

    def keys_in(self, shard_index: int) -> list[bytes]: ...


class KeyIndex(SortedSet):
    """Holds all keys of the table, dead ones included, once it `is_complete`."""

    __slots__ = ("_pending", "_shard_index", "is_complete")

    def __init__(self, *, is_complete: bool) -> None:
        super().__init__()
        self.is_complete = is_complete
        # The shard that `build` has reached, and those of its keys that are still to be added.
        self._shard_index = -1
        self._pending: list[bytes] = []

    def complete(self, blocks: list[list[bytes]]) -> None:
        """Take all keys of the table at once, in sorted blocks."""
        # One statement, so that an interrupt leaves the index whole.
        self._blocks, self._bounds, self.is_complete = blocks, [each[-1] for each in blocks], True

    def build(self, table: Shards, shard_count: int, steps_max: int) -> None:
        """Add up to `steps_max` keys; going on to the next shard counts as one."""
        for _ in range(steps_max):
            if self._pending:
                key = self._pending.pop()
                if key in table:
                    self.insert(key)
            elif self.is_complete or self._shard_index + 1 == shard_count:
                self.is_complete = True
                return
            else:
                self._shard_index += 1
                self._pending = table.keys_in(self._shard_index)
