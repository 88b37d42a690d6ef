"""Reads the parts of FOLLOW, without the client library."""

import asyncio

import vaylix_protocol as vtp
from vaylix_protocol.follow import EVERY_POSITION, Cursor, Part, RecordType, read_records


def updates_of(records) -> list:
    """Group decoded records as (position, changes), each change as (type, item)."""
    updates = []
    for kind, content in records:
        if kind == RecordType.HEAD:
            updates.append((content, []))
        else:
            updates[-1][1].append((kind, content))
    return updates


def apply(items: dict, kind, item) -> None:
    """Make a change in a mirror; it fails for a key that the mirror should have and has not."""
    if kind == RecordType.PUT:
        items[item.key] = item
    elif kind == RecordType.RENEW:
        old = items[item.key]
        items[item.key] = vtp.make_item(
            old.key, old.value, item.revision, item.expires_at_ms, old.kind
        )
    else:
        del items[item.key]


class Mirror:
    """What one subscription has received."""

    def __init__(self) -> None:
        self.items = {}
        # As (type, key, value), without those of listings.
        self.changes = []
        self.reset_count = 0
        self.is_listing = False
        self.cursor = None
        self.refusal = None

    def take(self, kind, content) -> None:
        if kind == RecordType.RESET:
            self.items, self.is_listing = {}, True
            self.reset_count += 1
        elif kind == RecordType.CURRENT:
            self.cursor, self.is_listing = content, False
        elif kind == RecordType.REFUSED:
            self.refusal = content
        elif kind == RecordType.HEAD:
            if not self.is_listing:
                self.cursor = Cursor(self.cursor.source, *content)
        elif not self.is_listing:
            self.changes.append((kind, content.key, content.value))
            apply(self.items, kind, content)
        elif kind == RecordType.PUT or content.key in self.items:
            apply(self.items, kind, content)

    @property
    def values(self) -> dict:
        return {key: item.value for key, item in self.items.items()}


class Stream:
    """A FOLLOW on a `WireClient`. `end` is its final reply."""

    def __init__(self, client, *wishes, mirrors=None) -> None:
        self.client = client
        self.mirrors = mirrors or [Mirror() for _ in wishes]
        self.mirror = self.mirrors[0]
        self.end = None
        self.part_count = 0
        self._data = b""
        client.send(vtp.Follow(wishes))

    async def until(self, condition) -> "Stream":
        async with asyncio.timeout(30):
            while not condition():
                assert self.end is None, self.end
                self._take(await self.client.receive())
        return self

    async def until_current(self) -> "Stream":
        """Read until each subscription has a new cursor or a refusal."""
        old = [each.cursor for each in self.mirrors]
        pairs = list(zip(self.mirrors, old, strict=True))
        return await self.until(
            lambda: all(each.refusal or each.cursor is not cursor for each, cursor in pairs)
        )

    async def until_end(self):
        await self.until(lambda: self.end is not None)
        return self.end

    def _take(self, reply) -> None:
        if not isinstance(reply, Part):
            self.end = reply
            return
        self.part_count += 1
        self._data += reply.data
        if reply.is_last:
            data, self._data = self._data, b""
            is_for_all = reply.position == EVERY_POSITION
            for mirror in self.mirrors if is_for_all else [self.mirrors[reply.position]]:
                for record in read_records(data):
                    mirror.take(*record)
