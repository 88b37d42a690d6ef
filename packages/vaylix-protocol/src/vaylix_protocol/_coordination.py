"""The values that READ, WAIT and ATOMIC carry, and their limits."""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

# The most keys that a prefix can have and still get a `Tag`. It is also the most items in one page
# of a prefix.
PREFIX_KEYS_MAX: Final = 10_000
SELECTORS_MAX: Final = 256
GUARDS_MAX: Final = 256
WAIT_MS_MAX: Final = 60_000


class Tag(msgspec.Struct, frozen=True, gc=False):
    """The highest revision and the number of the live entries of a key or a prefix.

    Equal tags mean equal keys and values, on every node. `Tag(0, 0)` means that there are none.
    """

    revision: int
    count: int


class Item(msgspec.Struct, frozen=True, gc=False):
    """A key as of one moment. An absent one has no value and revision 0.

    `expires_at_ms` is Unix time by the clock of the server; 0 means never.
    """

    key: bytes
    value: bytes | None
    revision: int
    expires_at_ms: int

    @property
    def tag(self) -> Tag:
        """The tag of this key, for WAIT."""
        return Tag(self.revision, 0 if self.value is None else 1)

    @property
    def kind(self) -> int:
        """The type of the value: 0 for a string, or `hashes.KIND`."""
        return 0


class TypedItem(Item, frozen=True, gc=False):
    """An item that is no string. A subclass, since programs unpack the four fields of `Item`."""

    kind: int


def make_item(
    key: bytes, value: bytes | None, revision: int, expires_at_ms: int, kind: int
) -> Item:
    """Return an `Item` for kind 0, and a `TypedItem` otherwise."""
    if kind:
        return TypedItem(key, value, revision, expires_at_ms, kind)
    return Item(key, value, revision, expires_at_ms)


class ItemGroup(msgspec.Struct, frozen=True, gc=False):
    """Some of the items below a prefix. Equal digests mean equal items, on every node."""

    digest: int
    items: tuple[Item, ...]


class Selector(msgspec.Struct, frozen=True, gc=False):
    """A key or a literal prefix that WAIT compares, and the tag that the client has seen."""

    name: bytes
    tag: Tag
    is_prefix: bool = False


class RevisionGuard(msgspec.Struct, frozen=True, gc=False):
    """Holds if the key has this revision (0: is absent) and, if given, this expiry (0: none)."""

    key: bytes
    revision: int
    expires_at_ms: int | None = None


class ValueGuard(msgspec.Struct, frozen=True, gc=False):
    """Holds if the key is a string with this value."""

    key: bytes
    value: bytes


Guard: TypeAlias = RevisionGuard | ValueGuard


class Once(msgspec.Struct, frozen=True, gc=False):
    """The key under which ATOMIC records its outcome, and for how long, so that a retry is safe."""

    key: bytes
    ttl_ms: int


class ExpireMs(msgspec.Struct, frozen=True, gc=False):
    """Let a key expire after `ms`, or with `is_absolute` at the Unix time `ms`.

    It works only within ATOMIC. Its result is a `Bool`.
    """

    key: bytes
    ms: int
    is_absolute: bool = False
