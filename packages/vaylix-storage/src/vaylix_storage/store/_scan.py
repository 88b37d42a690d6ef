"""An iteration that leaves out the keys that are added after its beginning.

A copy of all keys would make `popitem` and `next(iter(data))` as slow as a whole iteration. So the
keys of a shard are copied only before the first write to it, and kept until the scan is past it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage.commands import Clear
from vaylix_storage.keyspace._operations import keys_of
from vaylix_storage.keyspace._scan import VISITS_MAX
from vaylix_storage.keyspace._table import SHARD_COUNT, shard_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_storage.commands import Command
    from vaylix_storage.keyspace._glob import Glob
    from vaylix_storage.keyspace._keyspace import Keyspace
    from vaylix_storage.keyspace._table import Table


class InitialKeys:
    """The keys that an iteration may yield; it holds at most those of its beginning."""

    def __init__(self) -> None:
        self._by_shard: dict[int, set[bytes]] = {}
        # A scan visits the shards in order, and has finished those before this one.
        self._shard = 0

    @property
    def has_ended(self) -> bool:
        """Whether all pages have been returned."""
        return self._shard == SHARD_COUNT

    def before_write(self, commands: Iterable[Command], keyspace: Keyspace, now_ms: int) -> None:
        """Copy the live keys of the shards that the commands are the first to change."""
        adding = [command for command in commands if not isinstance(command, Clear)]
        if not adding:
            return
        named = {shard_of(key) for command in adding for key in keys_of(command)}
        # A restore names no keys.
        for shard in named or range(SHARD_COUNT):
            if shard >= self._shard and shard not in self._by_shard:
                keys = keyspace.table.keys_in(shard)
                self._by_shard[shard] = {key for key in keys if keyspace.exists(key, now_ms)}

    def next_page(self, table: Table, glob: Glob | None, count: int, now_ms: int) -> list[bytes]:
        """Return about `count` keys, or fewer. Whole shards need no order, unlike a cursor."""
        keys: list[bytes] = []
        visits = 0
        while len(keys) < count and visits < VISITS_MAX and not self.has_ended:
            shard = self._shard
            found, self._shard = table.keys_in(shard), table.next_filled(shard + 1)
            visits += len(found)
            if self._by_shard:
                initial, *_ = [self._by_shard.pop(each, None) for each in range(shard, self._shard)]
                found = found if initial is None else [key for key in found if key in initial]
            if glob is not None:
                found = list(filter(glob.matches, glob.candidates(found)[0]))
            keys += found
        if table.due_count(now_ms):
            keys = [key for key in keys if table.stamp(key, now_ms) is not None]
        # The order within a shard differs between the forms of the table.
        return sorted(keys)
