"""Blocking queries: read, and answer once the index differs from the one that the client knows."""

from __future__ import annotations

import asyncio
from time import monotonic
from typing import TYPE_CHECKING, Final

import msgspec

import vaylix_protocol as vtp
from vaylix_consul._core.fields import duration_ms, number_of
from vaylix_consul._core.responses import HttpError, Response
from vaylix_consul._store import View

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from vaylix_consul._store import Store

_WAIT_MS_DEFAULT: Final = 300_000
_WAIT_MS_MAX: Final = 600_000
# No write gets a revision below its time in ms times this.
_REVISIONS_PER_MS: Final = 1024
# An index that is further ahead of the clock stems from a restore, and waiting would not help.
_LEAD_MS_MAX: Final = 50
# A prefix that changes every millisecond must be answered, too.
_REREADS_MAX: Final = 2


class Reading(msgspec.Struct, frozen=True, gc=False):
    """A response, and the keys or the prefix that it was made from."""

    response: Response
    view: View
    prefix: bytes | None = None
    # When the first holder expires, which changes no stored key; 0 means never.
    valid_until_ms: int = 0

    def selectors(self) -> tuple[vtp.Selector, ...]:
        """Return what to wait for."""
        if self.prefix is None:
            return tuple(vtp.Selector(item.key, item.tag) for item in self.view.items.values())
        if self.view.tag is None:
            why = f"a watched prefix may have {vtp.PREFIX_KEYS_MAX} stored keys; use a longer one"
            raise HttpError(413, why)
        return (vtp.Selector(self.prefix, self.view.tag, is_prefix=True),)

    def lead_ms(self) -> int:
        """Return for how long a write could still get a revision up to the index of a prefix.

        Such a write could leave the index as it is, and some watchers would skip its entry.
        """
        if self.prefix is None or self.view.tag is None:
            return 0
        lead_ms = self.response.index // _REVISIONS_PER_MS + 1 - self.view.now_ms
        return lead_ms if 0 < lead_ms <= _LEAD_MS_MAX else 0


async def blocking_query(
    store: Store,
    read: Callable[[Store, bytes, dict[str, str]], Awaitable[Reading]],
    name: bytes,
    query: dict[str, str],
) -> Response:
    """Answer a read that takes `index` and `wait`. `read` checks the rights each time."""
    known = number_of(query["index"], "index") if query.get("index") else 0
    wait_ms = duration_ms(query["wait"]) if query.get("wait") else 0
    if wait_ms is None:
        raise HttpError(400, "Invalid wait time: it must be a duration such as 30s")
    deadline = (
        monotonic() + (min(wait_ms, _WAIT_MS_MAX) if wait_ms > 0 else _WAIT_MS_DEFAULT) / 1000
    )
    reread_count = 0
    while True:
        reading = await store.attempt(read, name, query)
        left_ms = int((deadline - monotonic()) * 1000)
        if reading.response.index == known and left_ms > 0 and store.may_wait:
            if reading.valid_until_ms:
                left_ms = min(left_ms, reading.valid_until_ms - reading.view.now_ms + 1)
            delay = store.wait(reading.selectors(), left_ms)
        elif reread_count < _REREADS_MAX and (lead_ms := reading.lead_ms()):
            reread_count += 1
            delay = asyncio.sleep(lead_ms / 1000)
        else:
            return reading.response
        # An open query keeps no values in memory.
        del reading
        await delay
