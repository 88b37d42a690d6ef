"""What `read`, `read_prefix_page` and `add` return, and what a transaction can check."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final, Protocol, Self, cast

import vaylix_protocol as vtp
from vaylix_protocol.consul_keys import CLIENT_LOCK_OWNER

# A stored format: what follows the owner id of a lock with `identify` and no value.
HOLDER_FORMAT: Final = "␛pid=%d host=%b".encode()
HOLDER_PATTERN: Final = re.compile(
    CLIENT_LOCK_OWNER.pattern + r"␛pid=(\d{1,10}) host=(?s:(.*))".encode()
)


class Guarded(Protocol):
    """What `check` of a transaction accepts, such as an item or a lock."""

    @property
    def guard(self) -> vtp.Guard:
        """The condition under which the transaction runs."""


@dataclass(frozen=True, slots=True)
class Item:
    """A key as of one moment.

    - `value`: `None` if the key is absent, or holds a hash and the option `kinds` is off.
    - `revision`: of the write that stored the value, above all earlier ones; 0 if absent.
    - `ttl`: the seconds that it had left then; `None` if it is absent or does not expire.
    - `expires_at_ms`: Unix time by the clock of the server; 0 means never.
    """

    key: str
    value: bytes | None
    revision: int
    ttl: float | None = field(default=None, compare=False)
    expires_at_ms: int = 0

    @classmethod
    def of(cls, item: vtp.Item, now_ms: int) -> Self:
        """Return the item of a reply that was made at the server's time `now_ms`."""
        ttl = max(0, item.expires_at_ms - now_ms) / 1000 if item.expires_at_ms else None
        fields = item.key.decode(), item.value, item.revision, ttl, item.expires_at_ms
        return cast("Self", _TypedItem(*fields, item.kind)) if item.kind else cls(*fields)

    @property
    def kind(self) -> int:
        """0 for a string; `vaylix_protocol.hashes` has the kind of a hash, and decodes it."""
        return 0

    @property
    def lock_value(self) -> bytes | None:
        """The `value` that the holder of this lock gave; `None` if the key is no held lock."""
        value = self.value or b""
        owner = HOLDER_PATTERN.match(value) or CLIENT_LOCK_OWNER.match(value)
        return None if owner is None else value[owner.end() :]

    @property
    def guard(self) -> vtp.RevisionGuard:
        """The condition that the key still has this revision, or is still absent."""
        return vtp.RevisionGuard(self.key.encode(), self.revision)

    @property
    def tag(self) -> vtp.Tag:
        """A value that changes when the key is written, deleted or expires; watches compare it."""
        return vtp.Tag(self.revision, 0 if self.value is None else 1)


@dataclass(frozen=True, slots=True)
class _TypedItem(Item):
    """A subclass, so that the fields and the text of a string's item have no kind."""

    kind: int = 0


@dataclass(frozen=True, slots=True)
class ItemPage:
    """Sorted items below a prefix. If it `has_more`, the next page begins after the last key.

    If several pages have equal tags, no key or value of the prefix has changed between them. A
    prefix of more than 10 000 keys has no `tag`.
    """

    items: list[Item]
    has_more: bool
    tag: vtp.Tag | None


@dataclass(frozen=True, slots=True)
class Sum:
    """The number after `add`, and the seconds that its key has left; `None` without an expiry."""

    value: int
    ttl: float | None
