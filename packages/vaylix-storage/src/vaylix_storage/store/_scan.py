"""An iteration that leaves out the keys that are added after its beginning.

A copy of all keys would make `popitem` and `next(iter(data))` as slow as a whole iteration. So the
keys of a shard are copied only before the first write to it, and kept until the scan is past it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_storage.commands import Clear
from vaylix_storage.keyspace._operations import keys_of
from vaylix_storage.keyspace._table import SHARD_COUNT, shard_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_storage.commands import Command
    from vaylix_storage.keyspace._keyspace import Keyspace


class InitialKeys:
    """The keys that an iteration may yield; it holds at most those of its beginning."""

    def __init__(self) -> None:
        self._by_shard: dict[int, set[bytes]] = {}
        # A scan visits the shards in order, and has finished those before this one.
        self._shard = 0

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

    def take(self, keys: list[bytes]) -> list[bytes]:
        """Return those `keys` of the scan's next page that existed at the beginning."""
        reached = shard_of(keys[0]) if keys else self._shard
        if self._by_shard:
            keys = [key for key in keys if key in self._by_shard.get(shard_of(key), (key,))]
            for shard in range(self._shard, reached):
                self._by_shard.pop(shard, None)
        self._shard = reached
        return keys
