"""What a read that can block yields."""

from __future__ import annotations

import msgspec

import vaylix_protocol as vtp
from vaylix_consul._core.indexes import Index
from vaylix_consul._core.responses import Response


class Reading(msgspec.Struct, frozen=True, gc=False):
    """A response, and what to wait for until it changes. Many requests may share it."""

    response: Response
    index: Index
    # Empty for a prefix with too many keys.
    selectors: tuple[vtp.Selector, ...]
    # When to read again although no selector has changed, as at the end of a holder; 0 means never.
    valid_for_ms: int = 0
