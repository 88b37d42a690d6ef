"""Reads of items. They are linearizable, and cannot be queued in a transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_client import _call as reply
from vaylix_client._base.arguments import Key, in_range, to_bytes, whole_number
from vaylix_client._call import Call, call_of
from vaylix_client._commands.command import command
from vaylix_protocol import PREFIX_KEYS_MAX, Read, ReadPrefix

if TYPE_CHECKING:
    from vaylix_client._item import Item, ItemPage


class ReadCommands:
    """One method per form of READ; the object that executes it decides the form of the result."""

    __slots__ = ()

    @command
    @staticmethod
    def read(key: Key) -> Call[Item]:
        """Return value, revision and time to live of `key`; the value is `None` if it is absent."""
        return call_of(Read((to_bytes(key),)), reply.item)

    @command
    @staticmethod
    def read_many(*keys: Key) -> Call[list[Item]]:
        """Return one item for each key in order, all as of one moment."""
        return call_of(Read(tuple(map(to_bytes, keys))), reply.items)

    @command
    @staticmethod
    def read_prefix_page(
        prefix: Key, *, after: Key | None = None, count: int | None = None
    ) -> Call[ItemPage]:
        """Return up to `count` (1 to 10 000) sorted items whose keys begin with `prefix`.

        The prefix has no wildcards, and may cover any number of keys. The page begins with the
        first key that sorts after `after`.
        """
        if count is not None:
            count = in_range("count", whole_number("count", count), PREFIX_KEYS_MAX, minimum=1)
        start = None if after is None else to_bytes(after)
        return call_of(ReadPrefix(to_bytes(prefix), start, count), reply.item_page)
