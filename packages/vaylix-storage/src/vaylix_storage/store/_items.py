"""Items and sums as a store returns them, and the reads that make them."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, cast

import msgspec

from vaylix_storage.errors import ConflictError
from vaylix_storage.keyspace._prefix import key_blocks

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_storage.commands import RevisionGuard
    from vaylix_storage.keyspace._key_index import KeyIndex
    from vaylix_storage.keyspace._keyspace import Keyspace


class StoreItem(msgspec.Struct, frozen=True, gc=False):
    """A key with the value, revision and time to live that it had when it was read.

    An absent key has the value None and revision 0. `ttl` is the ms that the key had left, or None
    if it does not expire.
    """

    key: bytes
    value: bytes | None
    revision: int
    ttl: int | None


class StoreSum(msgspec.Struct, frozen=True, gc=False):
    """The number after `Store.add`, and the ms that its key has left; None without an expiry."""

    value: int
    ttl: int | None


def read_keys(keyspace: Keyspace, keys: Iterable[bytes], now_ms: int) -> list[StoreItem]:
    """Return the item of each key."""
    items, find = [], keyspace.table.find
    for key in keys:
        if (entry := find(key, now_ms)) is None:
            items.append(StoreItem(key, None, 0, None))
        else:
            ttl = entry.expires_at_ms - now_ms if entry.expires_at_ms else None
            items.append(StoreItem(key, entry.value, entry.revision, ttl))
    return items


def read_prefix(keyspace: Keyspace, prefix: bytes, now_ms: int) -> list[StoreItem]:
    """Return the sorted items below a prefix. The first call builds the index."""
    table = keyspace.table
    if not table.build_index(0):
        # One sort is several times as fast as the steps of `build_index`.
        cast("KeyIndex", table.index).complete(list(key_blocks(table, b"", b"")))
    items = read_keys(keyspace, chain.from_iterable(key_blocks(table, prefix, prefix)), now_ms)
    return [item for item in items if item.value is not None]


def check_guards(keyspace: Keyspace, guards: tuple[RevisionGuard, ...], now_ms: int) -> None:
    """Raise ConflictError unless all guards hold."""
    items = read_keys(keyspace, (guard.key for guard in guards), now_ms)
    for guard, item in zip(guards, items, strict=True):
        if item.revision != guard.revision:
            raise ConflictError(
                f"the key {item.key[:64]!r} has changed since it was read",
                items=tuple(items),
                remedy="try again with the `items` of this error",
            )
