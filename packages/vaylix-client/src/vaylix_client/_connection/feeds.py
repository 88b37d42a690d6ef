"""The updates of keys and prefixes, made from the parts of FOLLOW. Pure.

A *feed* has the updates of one key or prefix, and a *stream* is one FOLLOW for one or more feeds.
The server keeps nothing for a feed that its cursor could not bring back. So after any interruption
the client drops the rest of the stream, and begins a new one.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, Literal, cast

import msgspec

import vaylix_protocol as vtp
from vaylix_client._call import call_of, nothing
from vaylix_client._connection.parts import NextParts
from vaylix_client._connection.updates import Change, Mirror, Update, cursor_text
from vaylix_client._item import Item, item_without_value
from vaylix_client.errors import server_error, transport_error, unsendable
from vaylix_protocol import ErrorReply, Follow, LocalProtocolError, RemoteProtocolError
from vaylix_protocol.follow import EVERY_POSITION, SUBSCRIPTIONS, Cursor, RecordType, read_records

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_client.errors import ClientError
    from vaylix_protocol.follow import Part, Subscription


# A feed with more than this unread leaves its stream. Not Final: tests lower it.
UNREAD_BYTES_MAX = 4 * 1024 * 1024
# About the memory of a change beside its key and value, if it has an update of its own.
_CHANGE_BYTES: Final = 500
_ACTIONS: Final[dict[int, Literal["put", "delete", "expire", "renew"]]] = {
    RecordType.PUT: "put",
    RecordType.DELETE: "delete",
    RecordType.EXPIRE: "expire",
    RecordType.RENEW: "renew",
}


class Feed:
    """`updates` are unread, and `cursor` lies behind the last of them."""

    def __init__(self, subscription: Subscription, *, shows_hashes: bool) -> None:
        try:
            # Otherwise this name would fail the FOLLOW of other feeds.
            SUBSCRIPTIONS.write((subscription,))
        except LocalProtocolError as error:
            raise unsendable(error) from error
        self._subscription = subscription
        self.cursor = subscription.after
        self.updates: deque[Update] = deque()
        self.refusal: ClientError | None = None
        self.stream: Stream | None = None
        # The latest time of the server; 0 until a server has served the feed.
        self.time_ms = 0
        # Whether it has caught up with its present stream.
        self.is_current = False
        # Set by its watch if the client has written. Any later stream has that write.
        self.may_lack_write = False
        # Whether it has got an update or a refusal, or has caught up, since its watch has looked.
        self.has_news = False
        self._shows_hashes = shows_hashes
        self._unread_bytes = 0
        self._has_records = False
        self._pieces: list[bytes] = []
        self._listing: Mirror | None = None

    @property
    def is_full(self) -> bool:
        """Whether it takes no further parts until its updates are read."""
        return bool(self.updates) and self._unread_bytes > UNREAD_BYTES_MAX

    @property
    def is_starting(self) -> bool:
        """Whether it has had no records from its stream yet, or only a part of a listing."""
        return self._listing is not None or not self._has_records

    def join(self, stream: Stream | None) -> Subscription:
        """Leave the present stream, and return what the given one has to ask for."""
        self.stream, self.is_current, self._has_records = stream, False, False
        self._pieces, self._listing, self.may_lack_write = [], None, False
        return msgspec.structs.replace(self._subscription, after=self.cursor)

    def receive(self, part: Part) -> None:
        """Handle a part of its stream."""
        self._pieces.append(part.data)
        if part.is_last:
            data, self._pieces, self._has_records = b"".join(self._pieces), [], True
            self._unread_bytes = len(data) + (self._unread_bytes if self.updates else 0)
            try:
                self._read(data)
            except RemoteProtocolError as error:
                self.refuse(transport_error(error.message, retryable=False))

    def refuse(self, error: ClientError) -> None:
        """Leave the stream, and join none before its watch has raised the error."""
        self.refusal, self.has_news = error, True
        self.join(None)

    def _read(self, data: bytes) -> None:
        revision = 0
        changes: list[Change] = []
        for kind, content in read_records(data):
            if kind in _ACTIONS:
                changes.append(self._change(kind, cast("vtp.Item", content)))
                continue
            self._end_update(changes, revision)
            changes = []
            if isinstance(content, tuple):
                revision, self.time_ms = content
            elif isinstance(content, Cursor):
                self._catch_up(content)
            elif isinstance(content, ErrorReply):
                self.refuse(server_error(content))
            else:
                self._listing, self.is_current = Mirror(), False
        self._end_update(changes, revision)

    def _change(self, kind: int, item: vtp.Item) -> Change:
        action = _ACTIONS[kind]
        if action == "put" and (item.value is None or (item.kind and not self._shows_hashes)):
            return Change(action, item_without_value(item, self.time_ms))
        if action in {"delete", "expire"}:
            return Change(action, Item(item.key.decode(), None, 0))
        return Change(action, Item.of(item, self.time_ms))

    def _end_update(self, changes: list[Change], revision: int) -> None:
        if self._listing is not None:
            self._listing.apply(changes)
        elif changes and self.cursor is not None:
            self._add(changes, Cursor(self.cursor.source, revision, self.time_ms), is_reset=False)

    def _catch_up(self, cursor: Cursor) -> None:
        listing, self._listing = self._listing, None
        if listing is not None:
            puts = [Change("put", item) for item in listing.items(cursor.time_ms)]
            self._add(puts, cursor, is_reset=True)
        self.has_news |= not self.is_current
        self.cursor, self.time_ms, self.is_current = cursor, cursor.time_ms, True

    def _add(self, changes: list[Change], cursor: Cursor, *, is_reset: bool) -> None:
        update = Update(is_reset, changes, cursor.revision, cursor_text(cursor))
        self._unread_bytes += _CHANGE_BYTES * (len(changes) or 1)
        # In this order no other thread runs between the two, so a fork copies both or neither.
        self.cursor, self.has_news = cursor, True
        self.updates.append(update)


class Stream:
    """A driver executes `call` and passes the result to `receive`, until it calls `end`."""

    def __init__(self, feeds: Sequence[Feed]) -> None:
        self.feeds = feeds
        self.call = call_of(Follow(tuple([feed.join(self) for feed in feeds])), _parts)

    @property
    def would_start_over(self) -> bool:
        """Whether a new stream would undo all that one of the feeds has got from this one."""
        return any(feed.stream is self and feed.is_starting for feed in self.feeds)

    def receive(self, parts: list[Part]) -> None:
        """Give the feeds their parts. No parts stand for the final reply."""
        self.call, feeds = _NEXT_PARTS, self.feeds
        # Not after each part: a reader that waits has had no chance to read those before.
        for feed in feeds:
            if feed.stream is self and (feed.is_full or not parts):
                feed.join(None)
        for part in parts:
            at = part.position
            for feed in feeds if at == EVERY_POSITION else feeds[at : at + 1]:
                if feed.stream is self:
                    feed.receive(part)

    def end(self) -> None:
        """Let the feeds that have not left yet leave."""
        self.receive([])


def _parts(reply: object) -> list[Part]:
    if isinstance(reply, list):
        return reply
    nothing(cast("vtp.Reply", reply))
    return []


_NEXT_PARTS: Final = call_of(NextParts(()), _parts)
