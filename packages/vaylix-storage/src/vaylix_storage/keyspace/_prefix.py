"""Pages and tags of the keys that begin with a literal prefix.

With a complete index (`Table.build_index`) they cost their own keys and a search, and without one a
pass over all keys. The answers are the same.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import chain
from typing import TYPE_CHECKING, Final

from vaylix_storage.keyspace._results import (
    PREFIX_KEYS_MAX,
    Item,
    ItemPage,
    Tag,
    item_bytes,
    reply_bytes,
)
from vaylix_storage.keyspace._sorted_set import BLOCK_ITEMS_MAX
from vaylix_storage.keyspace._table import SHARD_COUNT

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_storage import commands as c
    from vaylix_storage.keyspace._table import Table

__all__ = ["indexed_count", "key_tag", "prefix_page", "prefix_tag"]

_NO_TAG: Final[tuple[Tag | None, int]] = (None, 0)


def key_tag(table: Table, key: bytes, now_ms: int) -> tuple[Tag | None, int]:
    """Return the tag of a key, and when it expires; 0 for never."""
    return _tag_of(table, [[key]], now_ms)


def prefix_tag(table: Table, prefix: bytes, now_ms: int) -> tuple[Tag | None, int]:
    """Return the tag of a prefix, None if it has too many keys, and when the first one expires."""
    # Counted first, so that the pages of a large prefix look up no keys for a tag that it lacks.
    blocks = _blocks(table, prefix, prefix)
    counted: list[list[bytes]] = []
    count = 0
    for keys in blocks:
        counted.append(keys)
        count += len(keys)
        if count > 2 * PREFIX_KEYS_MAX:
            break
    if count > PREFIX_KEYS_MAX and count - table.due_count(now_ms) > PREFIX_KEYS_MAX:
        return _NO_TAG
    return _tag_of(table, chain(counted, blocks), now_ms)


def indexed_count(table: Table, prefix: bytes, count_max: int) -> int:
    """Return how many keys have a prefix, dead ones included, but at most `count_max`."""
    count = 0
    for keys in _blocks(table, prefix, prefix):
        count += len(keys)
        if count >= count_max:
            return count_max
    return count


def prefix_page(table: Table, command: c.ReadPrefix, now_ms: int) -> ItemPage:
    """Return a page within the bounds of the command, but with at least one item if one is left."""
    prefix = command.prefix
    tag = prefix_tag(table, prefix, now_ms)[0]
    start = prefix if command.after is None else max(prefix, command.after + b"\0")
    count = min(command.count or PREFIX_KEYS_MAX, PREFIX_KEYS_MAX)
    bytes_max = command.reply_bytes_max
    page_bytes = reply_bytes(ItemPage(now_ms, (), has_more=False, tag=tag))
    items: list[Item] = []
    for keys in _blocks(table, prefix, start):
        for key in keys:
            entry = table.find(key, now_ms)
            if entry is None:
                continue
            item = Item(key, entry.value, entry.revision, entry.expires_at_ms)
            page_bytes += item_bytes(item)
            if len(items) == count or (items and bytes_max is not None and page_bytes > bytes_max):
                return ItemPage(now_ms, tuple(items), has_more=True, tag=tag)
            items.append(item)
    return ItemPage(now_ms, tuple(items), has_more=False, tag=tag)


def _tag_of(table: Table, blocks: Iterable[list[bytes]], now_ms: int) -> tuple[Tag | None, int]:
    highest = count = first_expiry_ms = 0
    for keys in blocks:
        for key in keys:
            stamp = table.stamp(key, now_ms)
            if stamp is None:
                continue
            revision, expires_at_ms = stamp
            if expires_at_ms and not 0 < first_expiry_ms <= expires_at_ms:
                first_expiry_ms = expires_at_ms
            count += 1
            if revision > highest:  # noqa: PLR1730 - a call of `max` would be slower.
                highest = revision
        if count > PREFIX_KEYS_MAX:
            return _NO_TAG
    return Tag(highest, count), first_expiry_ms


def _blocks(table: Table, prefix: bytes, start: bytes) -> Iterator[list[bytes]]:
    """Yield the keys with a prefix from `start` on, in order, dead ones included."""
    index = table.index
    if index is None or not index.is_complete:
        keys: list[bytes] = []
        shard_index = -1
        while (shard_index := table.next_filled(shard_index + 1)) < SHARD_COUNT:
            keys += [key for key in table.keys_in(shard_index) if key.startswith(prefix)]
        keys.sort()
        for first in range(bisect_left(keys, start), len(keys), BLOCK_ITEMS_MAX):
            yield keys[first : first + BLOCK_ITEMS_MAX]
        return
    keys = index.items_from(start)
    while keys and keys[-1].startswith(prefix):
        yield keys
        keys = index.items_from(keys[-1] + b"\0")
    # The first string behind all that have the prefix. A prefix of only 0xFF has no keys behind it.
    stem = prefix.rstrip(b"\xff")
    if keys and stem:
        yield keys[: bisect_left(keys, stem[:-1] + bytes((stem[-1] + 1,)))]
