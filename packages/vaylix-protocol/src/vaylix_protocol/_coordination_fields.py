"""The fields of the values that READ, WAIT and ATOMIC carry."""

from __future__ import annotations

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
    one_of,
    optional,
    record,
    repeated,
)

__all__ = ["EXPIRE_MS", "GUARDS", "ITEMS", "ONCE", "SELECTORS", "TAG"]

TAG: Final = record(Tag, U64, U32)
ITEMS: Final = repeated(record(Item, KEY, optional(VALUE), U64, U64))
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
