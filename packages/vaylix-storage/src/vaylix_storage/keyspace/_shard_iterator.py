"""A point-in-time iterator over a table that goes on changing: before-images, entry by entry.

This is the form for dicts; the native table has a subclass (see `native/iteration.h`).

The iterator starts with a list of references to the shards as they are. Before the table changes an
entry of a shard that has not been passed, it saves what the entry was; a table that is cleared goes
on with new shards and leaves the old ones to the iterator. When the iterator comes to a shard, it
puts the saved entries back into a copy. So a write costs one more lookup, beginning costs the same
for every number of keys, and what is held is what was overwritten. (Copying a shard before its
first change would cost the first writes 40 us each at a million keys: the items are in no cache.)

What the iterator has passed leaves its list immediately: nothing is held longer than it is needed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage.keyspace._entry import is_dead

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_storage.keyspace._entry import Before, Entry, Shard


class ShardIterator:
    """Iterates over the entries that a keyspace had at `Keyspace.begin_iteration`.

    Expired entries that were still in memory are included. The *table* is the keyspace's map from
    keys to entries, and a *shard* is one of its hash partitions. Use the iterator in the thread
    that changes the table. Close it when it is no longer wanted: until then, writes save the old
    entries for it. It closes itself after the last shard.
    """

    __slots__ = ("_before", "_end", "_rest", "_view", "revision", "revision_lead_ms", "shard_index")

    def __init__(
        self,
        view: list[Shard | None],
        before: dict[int, Before],
        end: Callable[[], None],
        revision: int = 0,
    ) -> None:
        # Notifies the table of the end; None once it has been called.
        self._end: Callable[[], None] | None = end
        self._view = view
        self._before = before
        # What `next_part` has left of a shard.
        self._rest: list[tuple[bytes, Entry]] = []
        # The revision counter at the beginning; 0 if the table had no revisions.
        self.revision = revision
        self.revision_lead_ms = 0
        # Number of the shard that was returned last.
        self.shard_index = -1

    def next_shard(self) -> Shard | None:
        """Return the next shard that is not empty, as it was at the beginning; None at the end.

        The result may be the table's own dict, not a copy: use it before anything else changes the
        table, and do not change it.
        """
        if self._end is None:
            return None
        view = self._view
        for shard_index in range(self.shard_index + 1, len(view)):
            shard = view[shard_index]
            view[shard_index] = None
            assert shard is not None
            before = self._before.pop(shard_index, None)
            if before is not None:
                shard = _as_it_was(shard, before)
            if shard:
                self.shard_index = shard_index
                return shard
        self.close()
        return None

    def next_part(self, bytes_max: int, overhead_bytes: int) -> tuple[object, int, int] | None:
        """Return the next entries of one shard, their number and their size; None at the end.

        The entries come as an object that msgspec encodes as a MessagePack map. The size of an
        entry is the bytes of its key and value plus `overhead_bytes`. The result ends with the
        shard, or with the entry at which the total size reaches `bytes_max`.
        """
        if not self._rest:
            self._rest = list((self.next_shard() or {}).items())[::-1]
        part: Shard = {}
        part_bytes = 0
        while self._rest and (not part or part_bytes < bytes_max):
            key, entry = self._rest.pop()
            part[key] = entry
            part_bytes += len(key) + len(entry.value) + overhead_bytes
        return (part, len(part), part_bytes) if part else None

    def next_run(self, count: int, now_ms: int) -> Iterator[tuple[bytes, Entry]] | None:
        """Return about `count` unexpired entries of the next shards, sorted; None at the end.

        The returned iterator copies no value, and stays valid after this iteration has ended.
        """
        live: Shard = {}
        while len(live) < count and (shard := self.next_shard()) is not None:
            live.update({key: entry for key, entry in shard.items() if not is_dead(entry, now_ms)})
        keys = sorted(live, reverse=True)
        return _drain(keys, [live[key] for key in keys]) if keys else None

    def close(self) -> None:
        """End the iteration, and free the entries saved for it. Closing twice is allowed."""
        # In this order, so that an interrupt between the two cannot make it end twice.
        end, self._end = self._end, None
        self._rest = []
        if end is not None:
            end()


def _drain(keys: list[bytes], entries: list[Entry]) -> Iterator[tuple[bytes, Entry]]:
    """Yield a run from its end, and free each item at once.

    Runs that are merged end at about the same time. To drop them whole would be a stall.
    """
    while keys:
        yield keys.pop(), entries.pop()


def _as_it_was(shard: Shard, before: Before) -> Shard:
    """Return a copy of a shard without what has changed since the iteration began."""
    shard = shard.copy()
    for key, entry in before.items():
        if entry is None:
            shard.pop(key, None)
        else:
            shard[key] = entry
    return shard
