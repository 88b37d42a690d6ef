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
        """Return an `Item` with the value, revision and time to live of `key`.

        Only an absent key has the value `None` and the revision 0. On any node of a cluster, the
        read sees every write that was acknowledged before the read began.
        """
        return call_of(Read((to_bytes(key),)), reply.item)

    @command
    @staticmethod
    def read_many(*keys: Key) -> Call[list[Item]]:
        """Like `read`, for several keys as of one moment. The items are in the order of `keys`."""
        return call_of(Read(tuple(map(to_bytes, keys))), reply.items)

    @command
    @staticmethod
    def read_prefix_page(
        prefix: Key, *, after: Key | None = None, count: int | None = None
    ) -> Call[ItemPage]:
        """Return one page of the items whose keys begin with `prefix`, sorted by key.

        The prefix has no wildcards, and may cover any number of keys. The page has up to `count`
        items (1 to 10 000), and no more than fit into one reply. Leave `after` out for the first
        page. For each further page, pass the last key of the page before.
        """
        if count is not None:
            count = in_range("count", whole_number("count", count), PREFIX_KEYS_MAX, minimum=1)
        start = None if after is None else to_bytes(after)
        return call_of(ReadPrefix(to_bytes(prefix), start, count), reply.item_page)
