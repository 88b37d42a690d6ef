"""A sorted set of byte strings, kept in blocks of bounded size.

Adding and removing cost two binary searches and a short move, and nothing costs a pass over all.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

BLOCK_ITEMS_MAX: Final = 512


class SortedSet:
    """Every block is sorted and not empty.

    The bound of a block is at or behind all of its items and before all items of the next block;
    removing an item need not lower it.
    """

    __slots__ = ("_blocks", "_bounds")

    def __init__(self) -> None:
        self._blocks: list[list[bytes]] = []
        self._bounds: list[bytes] = []

    def insert(self, item: bytes) -> None:
        """Add an item, unless it is there."""
        blocks = self._blocks
        if not blocks:
            blocks.append([item])
            self._bounds.append(item)
            return
        position = bisect_left(self._bounds, item)
        if position == len(blocks):
            position -= 1
            self._bounds[position] = item
        block = blocks[position]
        index = bisect_left(block, item)
        if index < len(block) and block[index] == item:
            return
        block.insert(index, item)
        if len(block) > BLOCK_ITEMS_MAX:
            self._split(position)

    def discard(self, item: bytes) -> bool:
        """Remove an item; return whether it was there."""
        position = bisect_left(self._bounds, item)
        if position == len(self._blocks):
            return False
        block = self._blocks[position]
        index = bisect_left(block, item)
        if index == len(block) or block[index] != item:
            return False
        del block[index]
        if not block:
            del self._blocks[position], self._bounds[position]
        return True

    def items_from(self, item: bytes) -> list[bytes]:
        """Return some of the items from this one on, in order; none when there are no more."""
        position = bisect_left(self._bounds, item)
        while position < len(self._blocks):
            block = self._blocks[position]
            items = block[bisect_left(block, item) :]
            if items:
                return items
            # The bound of a block may be behind its last item.
            position += 1
        return []

    def release_blocks(self) -> list[list[bytes]]:
        """Empty the set and hand over what it held, to be freed block by block."""
        blocks = self._blocks
        self._blocks = []
        self._bounds = []
        return blocks

    def _split(self, position: int) -> None:
        block = self._blocks[position]
        middle = len(block) // 2
        self._blocks.insert(position + 1, block[middle:])
        del block[middle:]
        self._bounds.insert(position, block[-1])
