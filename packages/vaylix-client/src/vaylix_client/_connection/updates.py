"""What `follow` delivers, and the state that a series of changes leads to. Pure."""

from __future__ import annotations

import re
from bisect import bisect_left
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from vaylix_client._item import Item
from vaylix_client.errors import InvalidCallError
from vaylix_protocol import ErrorCode, Tag
from vaylix_protocol.follow import Cursor

if TYPE_CHECKING:
    from collections.abc import Iterable


# Each number fits into 64 bits. A cursor that was cut short lacks digits of the time.
_CURSOR: Final = re.compile("([0-9a-f]{16})-([0-9]{1,19})-([0-9]{13,19})")
_KEY: Final = attrgetter("key")


class Change(NamedTuple):
    """What has happened to a key, and its `Item` afterwards.

    `renew` is a change of only the expiry, and its item has no value. Nor has that of a `put` whose
    value was large and has been replaced by a later update. `Item.has_value` is false for both.
    """

    action: Literal["put", "delete", "expire", "renew"]
    item: Item


class Update(NamedTuple):
    """The changes of one transaction, the expiries of one millisecond, or a *reset*.

    A reset replaces all earlier updates, since changes may be missing. It has a put for each key,
    sorted and as of one moment. `revision` is that of the server's latest write at this update.
    `follow(..., after=cursor)` goes on behind this update, also in another process.
    """

    is_reset: bool
    changes: list[Change]
    revision: int
    cursor: str


def cursor_text(cursor: Cursor) -> str:
    """Return the `cursor` of an update."""
    return f"{cursor.source:016x}-{cursor.revision}-{cursor.time_ms:013}"


def parse_cursor(text: object) -> Cursor:
    """Undo `cursor_text`, or raise `TypeError` or `InvalidCallError`."""
    remedy = "pass the `cursor` of an update, or None to begin with a reset"
    if not isinstance(text, str):
        raise TypeError(f"expected a str for after, got {type(text).__name__}; {remedy}")
    if (match := _CURSOR.fullmatch(text)) is None:
        why = f"after={text[:60]!r} is not a cursor; {remedy}"
        raise InvalidCallError.of(ErrorCode.INVALID_OPTION, why)
    return Cursor(int(match[1], 16), int(match[2]), int(match[3]))


class Mirror:
    """The items after a series of changes, sorted by key. A change may be applied twice."""

    def __init__(self) -> None:
        self._items: list[Item] = []
        # These save two scans: the highest revision if known, and whether any had an expiry.
        self._newest: int | None = 0
        self._has_expiries = False
        # The keys whose values the server could not send. A later change replaces each.
        self.incomplete: set[str] = set()

    def apply(self, changes: Iterable[Change]) -> None:
        """Make the changes."""
        items = self._items
        for action, item in changes:
            key = item.key
            # A listing arrives in order.
            at = bisect_left(items, key, key=_KEY) if items and key <= items[-1].key else len(items)
            is_known = at < len(items) and items[at].key == key
            self._has_expiries |= item.expires_at_ms > 0
            if action != "renew":
                if self._newest is not None and item.revision >= self._newest:
                    self._newest = item.revision
                elif is_known and items[at].revision == self._newest:
                    self._newest = None
                items[at : at + is_known] = [item] if action == "put" else []
                is_lacking = action == "put" and not (item.has_value or item.kind)
                (self.incomplete.add if is_lacking else self.incomplete.discard)(key)
            elif is_known:
                items[at] = replace(items[at], ttl=item.ttl, expires_at_ms=item.expires_at_ms)

    def items(self, now_ms: int) -> list[Item]:
        """Return a new list, whose times to live count from that time of the server."""
        if not self._has_expiries:
            return self._items.copy()
        return [_as_of(item, now_ms) if item.expires_at_ms else item for item in self._items]

    def tag(self) -> Tag:
        """Return the tag that the server has for this state."""
        if self._newest is None:
            self._newest = max([item.revision for item in self._items], default=0)
        return Tag(self._newest, len(self._items))


def _as_of(item: Item, now_ms: int) -> Item:
    ttl = max(0, item.expires_at_ms - now_ms) / 1000
    if type(item) is not Item:
        return replace(item, ttl=ttl)
    # This is faster than `replace`.
    return Item(item.key, item.value, item.revision, ttl, item.expires_at_ms)
