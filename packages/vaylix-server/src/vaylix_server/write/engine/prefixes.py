"""Pages and tags of prefixes from a data engine.

The watchers of a prefix all read it after a change. So equal reads share one query, if it begins
after they have arrived.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, TypeVar

from vaylix_protocol import PREFIX_KEYS_MAX, ErrorReply, Tag
from vaylix_server.write.engine.data_key import UnreadableValueError
from vaylix_storage import Item, ItemPage, reply_bytes
from vaylix_storage import Tag as StoredTag
from vaylix_storage.internal import item_bytes, make_item

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence

    from vaylix_server.interfaces import PrefixPage, PrefixStore
    from vaylix_server.write.engine.path import EnginePath
    from vaylix_storage.commands import ReadPrefix


# At once: each takes a connection, and the memory of a page.
READS_MAX: Final = 4
# Of one query, so that it ends in time even if each prefix has the most keys.
TAGS_MAX: Final = 16

_T = TypeVar("_T")


class EnginePrefixes:
    """For the loop's thread only. After each page, `refresh_users` makes the rights as new."""

    def __init__(self, store: PrefixStore, path: EnginePath) -> None:
        self._store = store
        self._path = path
        self._slots = asyncio.Semaphore(READS_MAX)
        # The reads whose query has not begun; at most one for each connection.
        self._queued: dict[ReadPrefix, asyncio.Task[ItemPage | ErrorReply]] = {}

    async def page(self, command: ReadPrefix) -> ItemPage | ErrorReply:
        """Return a page, behind all that was submitted so far."""
        await self._path.wait_applied()
        if command not in self._queued:
            self._queued[command] = asyncio.create_task(self._in_time(self._fetch_page(command)))
        return await asyncio.shield(self._queued[command])

    async def tags(self, prefixes: Sequence[bytes]) -> dict[bytes, Tag | None] | ErrorReply:
        """Return the tag of each prefix, None if it has too many keys. Then `refresh_users`."""
        tags: dict[bytes, Tag | None] = {}
        for first in range(0, len(prefixes), TAGS_MAX):
            found = await self._in_time(self._fetch_tags(prefixes[first : first + TAGS_MAX]))
            if isinstance(found, ErrorReply):
                return found
            tags |= found
        return tags

    async def refresh_users(self) -> ErrorReply | None:
        """Make the rights as new as the tags that were read; return the error, if there is one."""
        return await self._in_time(self._path.refresh_users())

    async def _fetch_page(self, command: ReadPrefix) -> ItemPage:
        prefix, bytes_max = command.prefix, command.reply_bytes_max
        assert bytes_max is not None
        start = prefix if command.after is None else max(prefix, command.after + b"\0")
        count = min(command.count or PREFIX_KEYS_MAX, PREFIX_KEYS_MAX)
        try:
            await self._slots.acquire()
        finally:
            del self._queued[command]
        try:
            found = await self._store.read_prefix(prefix, start, count, bytes_max)
            await self._path.refresh_users()
        finally:
            self._slots.release()
        return _page_of(found, bytes_max)

    async def _fetch_tags(self, prefixes: Sequence[bytes]) -> dict[bytes, Tag | None]:
        tags = await self._store.prefix_tags(prefixes)
        return dict(zip(prefixes, tags, strict=True))

    async def _in_time(self, query: Coroutine[None, None, _T]) -> _T | ErrorReply:
        try:
            return await self._path.in_time(query)
        except Exception as error:  # noqa: BLE001  # A plugin may fail in any way.
            # The slow or damaged prefix of one client must not take the server out of a balancer.
            if not isinstance(error, TimeoutError | UnreadableValueError):
                self._path.on_trouble(error)
            return self._path.unavailable(error)


def _page_of(found: PrefixPage, bytes_max: int) -> ItemPage:
    """Return the items that fit a reply, whose framing the store has not counted."""
    entries, now_ms = found.view.entries, found.view.now_ms
    tag = None if found.tag is None else StoredTag(found.tag.revision, found.tag.count)
    size = reply_bytes(ItemPage(now_ms, (), found.has_more, tag))
    items: list[Item] = []
    for key, entry in sorted(entries.items()):
        item = make_item(key, entry.value, entry.revision, entry.expires_at_ms, entry.kind)
        size += item_bytes(item)
        if items and size > bytes_max:
            break
        items.append(item)
    return ItemPage(now_ms, tuple(items), found.has_more or len(items) < len(entries), tag)
