"""The orders in which a table keeps its keys beside the shards: the index, and crowded shards.

Keys can be chosen for their CRC, so that one shard gets far more than its share. The keys of such a
crowded shard are also kept in the order of a SCAN, which would have to sort all of them otherwise.

Both orders can be made again from the table, and decide no result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_storage.keyspace._expiry import ExpiryIndex, expiry_item
from vaylix_storage.keyspace._key_index import KeyIndex
from vaylix_storage.keyspace._position import position_of
from vaylix_storage.keyspace._table import SHARD_BITS, SHARD_COUNT, shard_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_storage.keyspace._table import Table


_CROWD_KEYS_MIN: Final = 1024


def crowd_keys_for(entry_count: int) -> int:
    """Return how many keys a shard may hold before it is crowded: more than twice its share."""
    return _CROWD_KEYS_MIN + (entry_count >> (SHARD_BITS - 1))


class KeyOrders:
    """The table reports to `follow` the keys that come or go."""

    __slots__ = ("crowd_keys", "crowds", "index")

    def __init__(self, index: KeyIndex | None = None) -> None:
        # All keys in order; None until `build_index`.
        self.index = index
        # The keys of crowded shards by their positions, by the number of the shard.
        self.crowds: dict[int, ExpiryIndex] = {}
        self.crowd_keys = _CROWD_KEYS_MIN

    def follow(self, table: Table, keys: Iterable[bytes]) -> None:
        """Add those of the keys that the table holds, and remove the others. It may be repeated."""
        for key in keys:
            is_held, shard_index = key in table, shard_of(key)
            if self.index is not None:
                if is_held:
                    self.index.insert(key)
                else:
                    self.index.discard(key)
            order = self.crowds.get(shard_index)
            if order is None:
                self.order_of(table, shard_index)
            elif is_held:
                order.add(position_of(key), key)
            elif table.count_in(shard_index) < _CROWD_KEYS_MIN // 2:
                del self.crowds[shard_index]
            else:
                order.discard(expiry_item(position_of(key), key))

    def order_of(self, table: Table, shard_index: int) -> ExpiryIndex | None:
        """Return the keys of a shard by their positions if it is crowded, None otherwise."""
        order = self.crowds.get(shard_index)
        if order is None and table.count_in(shard_index) > self.crowd_keys:
            order = ExpiryIndex()
            keys = table.keys_in(shard_index)
            order.add_many([expiry_item(position_of(key), key) for key in keys])
            self.crowds[shard_index] = order
        return order

    def build_index(self, table: Table, steps_max: int) -> bool:
        """Add about so many keys to the index; return whether it is complete."""
        if self.index is None:
            self.index = KeyIndex(is_complete=table.entry_count == 0)
        self.index.build(table, SHARD_COUNT, steps_max)
        return self.index.is_complete

    def emptied(self) -> KeyOrders:
        """Return the orders of this table after a CLEAR."""
        return KeyOrders(None if self.index is None else KeyIndex(is_complete=True))

    def forgotten(self) -> KeyOrders:
        """Return orders that start again, in place of these, which have missed a key."""
        orders = KeyOrders(None if self.index is None else KeyIndex(is_complete=False))
        orders.crowd_keys = self.crowd_keys
        return orders

    def successor(self, other: KeyOrders, entry_count: int) -> KeyOrders:
        """Return the orders of this table once it holds the entries of another."""
        orders = KeyOrders()
        orders.crowds, orders.crowd_keys = other.crowds, crowd_keys_for(entry_count)
        if self.index is not None:
            orders.index = other.index or KeyIndex(is_complete=entry_count == 0)
        return orders

    def release_blocks(self) -> list[list[bytes]]:
        """Hand over what the orders held, to be freed block by block."""
        blocks = [] if self.index is None else self.index.release_blocks()
        for order in self.crowds.values():
            blocks += order.release_blocks()
        return blocks
