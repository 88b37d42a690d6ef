"""Items and sums as a store returns them, and the reads that make them."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import msgspec

from vaylix_storage.commands import Read, ReadPrefix
from vaylix_storage.errors import ConflictError

if TYPE_CHECKING:
    from vaylix_storage.commands import Command, RevisionGuard
    from vaylix_storage.keyspace._keyspace import Keyspace
    from vaylix_storage.keyspace._results import Item, ItemPage, Items, Result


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


def read_keys(keyspace: Keyspace, keys: tuple[bytes, ...], now_ms: int) -> list[StoreItem]:
    """Return the item of each key."""
    return _converted(cast("Items", _read(keyspace, Read(keys), now_ms)).items, now_ms)


def read_prefix(keyspace: Keyspace, prefix: bytes, now_ms: int) -> list[StoreItem]:
    """Return the sorted items below a prefix, of all pages."""
    items: list[StoreItem] = []
    while True:
        after = items[-1].key if items else None
        page = cast("ItemPage", _read(keyspace, ReadPrefix(prefix, after), now_ms))
        items += _converted(page.items, now_ms)
        if not page.has_more:
            return items


def check_guards(keyspace: Keyspace, guards: tuple[RevisionGuard, ...], now_ms: int) -> None:
    """Raise ConflictError unless all guards hold."""
    items = read_keys(keyspace, tuple(guard.key for guard in guards), now_ms)
    for guard, item in zip(guards, items, strict=True):
        if item.revision != guard.revision:
            raise ConflictError(
                f"the key {item.key[:64]!r} has changed since it was read",
                items=tuple(items),
                remedy="try again with the `items` of this error",
            )


def _read(keyspace: Keyspace, command: Command, now_ms: int) -> Result:
    return keyspace.apply((command,), now_ms, want_results=True)[0]


def _converted(items: tuple[Item, ...], now_ms: int) -> list[StoreItem]:
    return [
        StoreItem(
            item.key,
            item.value,
            item.revision,
            item.expires_at_ms - now_ms if item.expires_at_ms else None,
        )
        for item in items
    ]
