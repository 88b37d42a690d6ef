"""The fields of the values that READ, WAIT and ATOMIC carry."""

from __future__ import annotations

import struct
from typing import Final

from vaylix_protocol._coordination import (
    ExpireMs,
    Item,
    Once,
    RevisionGuard,
    Selector,
    Tag,
    ValueGuard,
)
from vaylix_protocol._fields import (
    BOOL,
    KEY,
    OPTIONAL_U64,
    U32,
    U64,
    VALUE,
    Field,
    one_of,
    optional,
    record,
    repeated,
)
from vaylix_protocol._primitives import write_key16

__all__ = ["EXPIRE_MS", "GUARDS", "ITEMS", "ONCE", "SELECTORS", "TAG"]

TAG: Final = record(Tag, U64, U32)
_ITEM: Final = record(Item, KEY, optional(VALUE), U64, U64)
_VALUE_HEAD: Final = struct.Struct(">?I").pack
_NUMBERS: Final = struct.Struct(">QQ").pack


def _write_item(item: object) -> bytes:
    """Do what `_ITEM.write` does in a third of the time: a page has thousands of items."""
    if isinstance(item, Item) and isinstance(item.value, bytes):
        try:
            numbers = _NUMBERS(item.revision, item.expires_at_ms)
        except struct.error:
            return _ITEM.write(item)
        return write_key16(item.key) + _VALUE_HEAD(1, len(item.value)) + item.value + numbers
    return _ITEM.write(item)


ITEMS: Final = repeated(Field(_ITEM.name, _ITEM.read, _write_item))
SELECTORS: Final = repeated(record(Selector, KEY, TAG, BOOL))
GUARDS: Final = repeated(
    one_of(
        "guard",
        {
            0: (RevisionGuard, record(RevisionGuard, KEY, U64, OPTIONAL_U64)),
            1: (ValueGuard, record(ValueGuard, KEY, VALUE)),
        },
    )
)
ONCE: Final = optional(record(Once, KEY, U64))
EXPIRE_MS: Final = record(ExpireMs, KEY, U64, BOOL)
