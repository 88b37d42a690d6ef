"""What `read`, `read_prefix_page` and `add` return, and what a transaction can check."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final, NoReturn, Protocol, Self, cast

import msgspec

import vaylix_protocol as vtp
from vaylix_client.errors import ClientError, ValueReplacedError, wrong_kind
from vaylix_protocol.consul_keys import CLIENT_LOCK_OWNER

# A stored format: what follows the owner id of a lock with `identify` and no value.
HOLDER_FORMAT: Final = "␛pid=%d host=%b".encode()
HOLDER_PATTERN: Final = re.compile(
    CLIENT_LOCK_OWNER.pattern + r"␛pid=(\d{1,10}) host=(?s:(.*))".encode()
)
_WITH_ITEMS: Final[frozenset[type]] = frozenset((vtp.Items, vtp.ItemPage, vtp.AtomicResult))


class Guarded(Protocol):
    """What `check` of a transaction accepts, such as an item or a lock."""

    @property
    def guard(self) -> vtp.Guard:
        """The condition under which the transaction runs."""


@dataclass(frozen=True, slots=True)
class Item:
    """The state of a key at the moment when the server read it.

    - `value`: `None` if the key is absent. If the key holds a hash, reading `value` raises
      `WrongKindError`, unless the connection option `kinds` is on.
    - `revision`: a number that the key gets with each new value, above all its earlier revisions; 0
      if the key is absent.
    - `ttl`: the seconds from that moment until the key expires; `None` if the key is absent or does
      not expire.
    - `expires_at_ms`: when the key expires, in Unix milliseconds by the clock of the server; 0
      means never.
    """

    key: str
    value: bytes | None
    revision: int
    ttl: float | None = field(default=None, compare=False)
    expires_at_ms: int = 0

    @classmethod
    def of(cls, item: vtp.Item, now_ms: int) -> Self:
        """Convert an item of `vaylix_protocol`; `now_ms` is the server's time in its reply."""
        ttl = max(0, item.expires_at_ms - now_ms) / 1000 if item.expires_at_ms else None
        fields = item.key.decode(), item.value, item.revision, ttl, item.expires_at_ms
        if not item.kind:
            return cls(*fields)
        if item.value is None:
            return cast("Self", item_without_value(item, now_ms))
        return cast("Self", _TypedItem(*fields, item.kind))

    @property
    def exists(self) -> bool:
        """Whether the key exists, as a string or as a hash."""
        return bool(self.revision or self.kind) or self.value is not None

    @property
    def has_value(self) -> bool:
        """Whether `value` has bytes. It never raises; see `Change` for items that exist without."""
        return type(self) is not _ValuelessItem and self.value is not None

    @property
    def kind(self) -> int:
        """The type of the value: 0 for a string, or `vaylix_protocol.hashes.KIND` for a hash.

        `decode_hash` of that module decodes the value of a hash.
        """
        return 0

    @property
    def lock_value(self) -> bytes | None:
        """The `value` that the holder gave to `Client.lock`; `None` unless the key is a lock.

        After `Lock.set_value`, it is the value given there.
        """
        value = b"" if self.kind else self.value or b""
        owner = HOLDER_PATTERN.match(value) or CLIENT_LOCK_OWNER.match(value)
        return None if owner is None else value[owner.end() :]

    @property
    def guard(self) -> vtp.RevisionGuard:
        """The condition that `check(item)` adds to a transaction.

        It holds if the key still has this revision, or is still absent.
        """
        return vtp.RevisionGuard(self.key.encode(), self.revision)

    @property
    def tag(self) -> vtp.Tag:
        """A pair of numbers that changes when the key is written, deleted or expires.

        `Client.watch` compares the tags of a key to detect its changes.
        """
        return vtp.Tag(self.revision, int(self.exists))


@dataclass(frozen=True, slots=True)
class _TypedItem(Item):
    """A subclass, so that the fields and the text of a string's item have no kind."""

    kind: int = 0


@dataclass(frozen=True, slots=True)
class _ValuelessItem(Item):
    """A hash for a program that expects strings, or a replaced value. Its `value` stays unset."""

    value: bytes | None = field(init=False, repr=False, compare=False)
    kind: int = 0

    def __getattr__(self, name: str) -> NoReturn:
        if name != "value":
            raise AttributeError(name)
        if not self.kind:
            code = vtp.ErrorCode.VALUE_REPLACED
            raise ValueReplacedError.of(code, code.message(key=self.key))
        error = wrong_kind(self.key)
        error.hint = "skip an item whose `kind` is not 0, or connect with kinds=True to read it"
        raise error

    def __reduce__(self) -> tuple[type[Self], tuple[object, ...]]:
        return type(self), (self.key, self.revision, self.ttl, self.expires_at_ms, self.kind)


def item_without_value(item: vtp.Item, now_ms: int) -> Item:
    """Convert an item of a key that exists, so that reading its `value` raises an error."""
    ttl = Item.of(vtp.Item(b"", None, 0, item.expires_at_ms), now_ms).ttl
    return _ValuelessItem(item.key.decode(), item.revision, ttl, item.expires_at_ms, item.kind)


def without_hash_values(reply: vtp.Reply | ClientError) -> vtp.Reply | ClientError:
    """Return a reply whose hashes have a kind but no value, for a client without `kinds`.

    The server cannot do this: if a client does not ask for kinds, its prefixes lack the hashes.
    """
    if type(reply) not in _WITH_ITEMS:
        return reply
    holder = cast("vtp.Items", reply)
    if vtp.TypedItem not in map(type, holder.items):
        return reply
    replace = msgspec.structs.replace
    items = [replace(item, value=None) if item.kind else item for item in holder.items]
    return replace(holder, items=tuple(items))


@dataclass(frozen=True, slots=True)
class ItemPage:
    """One page of the items whose keys begin with a prefix, sorted by key.

    If `has_more` is true, pass the last key as `after` of `read_prefix_page` for the next page.

    `tag` stands for the state of the whole prefix: if several pages have equal tags, no key or
    value of the prefix has changed between them. It is `None` for a prefix of more than 10 000
    keys.
    """

    items: list[Item]
    has_more: bool
    tag: vtp.Tag | None


@dataclass(frozen=True, slots=True)
class Sum:
    """The result of `add`: `value` is the new number.

    `ttl` is the seconds until the key expires, or `None` if it does not expire.
    """

    value: int
    ttl: float | None
