"""Blocking queries: read, and answer once the index of the client is not current any more."""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

import vaylix_protocol as vtp
from vaylix_consul._core.fields import duration_ms, number_of
from vaylix_consul._core.responses import HttpError, Response

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from vaylix_consul._indexes import Reading
    from vaylix_consul._store import Store

_WAIT_MS_DEFAULT: Final = 300_000
_WAIT_MS_MAX: Final = 600_000
# A prefix that changes every millisecond must be answered, too.
_REREADS_MAX: Final = 2
_DOUBT_DELAY_MS: Final = 300


async def blocking_query(
    store: Store, read: Callable[[], Awaitable[Reading]], name: bytes, query: dict[str, str]
) -> Response:
    """Answer a read of `name` that takes `index` and `wait`. `read` checks the rights each time."""
    known = number_of(query["index"], "index") if query.get("index") else 0
    wait_ms = duration_ms(query["wait"]) if query.get("wait") else 0
    if wait_ms is None:
        raise HttpError(400, "Invalid wait time: it must be a duration such as 30s")
    deadline = (
        monotonic() + (min(wait_ms, _WAIT_MS_MAX) if wait_ms > 0 else _WAIT_MS_DEFAULT) / 1000
    )
    reread_count, is_first = 0, True
    while True:
        reading = await read()
        if known or any(selector.is_prefix for selector in reading.selectors):
            # Plain reads of keys are too many: they would displace the watched ones.
            store.context.status.watch_removals(reading.selectors)
        index, left_ms = reading.index, int((deadline - monotonic()) * 1000)
        if index.is_current(known):
            if left_ms <= 0 or not store.may_wait:
                # Another node may have given a higher index for the same state.
                return replace(reading.response, index=known if index.horizon else index.value)
            if not reading.selectors:
                why = f"a watched prefix may have {vtp.PREFIX_KEYS_MAX} stored keys"
                raise HttpError(413, f"{why}; use a longer one")
            delay = store.wait(reading.selectors, min(left_ms, reading.valid_for_ms or left_ms))
        elif is_first and index.is_in_doubt(known) and store.doubts.repeats(name, monotonic()):
            delay = asyncio.sleep(max(1, min(_DOUBT_DELAY_MS, left_ms)) / 1000)
        elif reread_count < _REREADS_MAX and index.lead_ms:
            reread_count += 1
            delay = asyncio.sleep(index.lead_ms / 1000)
        else:
            return reading.response
        # An open query keeps no values in memory.
        del reading
        store.release()
        is_first = False
        await delay
