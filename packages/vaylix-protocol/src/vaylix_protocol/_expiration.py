"""The time to live that SET and GETEX carry."""

from __future__ import annotations

import msgspec

from vaylix_protocol._constants import TimeUnit


class Expiration(msgspec.Struct, frozen=True, gc=False):
    """A time to live of `amount` times `unit`; 0 means that the key is gone at once."""

    unit: TimeUnit
    amount: int
