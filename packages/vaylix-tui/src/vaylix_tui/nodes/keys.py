"""Listing, reading and following keys, on servers with and without revisions."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_client import Client
from vaylix_client.errors import NotLeaderError, UnsupportedCommandError, WrongKindError
from vaylix_client.tools import Holder, find_holder, run
from vaylix_protocol.hashes import KIND, decode_hash
from vaylix_tui.facts.listings import shown_key
from vaylix_tui.nodes.runner import expecting

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator, Sequence

    from vaylix_tui.facts.node import NodeFacts
    from vaylix_tui.nodes.runner import Runner


PAGE_KEYS: Final = 1000
_WAIT_MS: Final = 30_000
# A key that changes all the time is read at most this often.
_FOLLOW_PAUSE_SECONDS: Final = 0.2


@dataclass(frozen=True, slots=True)
class KeyState:
    """A key as it was last read."""

    key: bytes
    value: bytes | None
    """`None` if the key does not exist."""
    revision: int | None
    """`None` if the node has no revisions, or cannot confirm that it is current."""
    expires_at: float | None
    """By `time.monotonic`."""
    holder: Holder | None = None
    fields: bytes | None = None
    """The fields of a hash, as text to show; `None` for a string."""

    @property
    def content(self) -> bytes:
        """What is shown and copied as the value."""
        return self.fields or self.value or b""

    @property
    def ttl_seconds(self) -> int | None:
        """The time to live that is left now."""
        if self.expires_at is None:
            return None
        return max(0, round(self.expires_at - time.monotonic()))


def has_revisions(node: NodeFacts) -> bool:
    """Whether a node serves READ and ATOMIC."""
    return {"read", "atomic"} <= set(node.extensions)


async def scan(
    runner: Runner, node: NodeFacts, patterns: Sequence[str]
) -> AsyncGenerator[tuple[bytes, ...]]:
    """Yield the keys that match any of the patterns, page by page. Raise `ClientError`."""
    for pattern in patterns:
        cursor = 0
        while True:
            call = expecting(vtp.Scan(cursor, pattern, PAGE_KEYS), vtp.ScanPage)
            page = await runner.ask(node.address, call)
            yield page.keys
            if not (cursor := page.cursor):
                break


async def read(
    runner: Runner, node: NodeFacts, key: bytes, *, is_http_lock: bool = False
) -> KeyState:
    """Read a key, with its revision and holder if the node can give them. Raise `ClientError`."""
    ask = partial(runner.ask, node.address)
    if has_revisions(node):
        with suppress(NotLeaderError, UnsupportedCommandError):
            item = await runner.ask(node.address, Client.read(key))
            holder = await run(find_holder(item), ask) if is_http_lock else Holder.of(item)
            fields = _fields(item.value or b"") if item.kind == KIND else None
            return KeyState(key, item.value, item.revision, _deadline(item.ttl), holder, fields)
    ttl = await runner.ask(node.address, Client.ttl(key))
    expires_at = _deadline(ttl if isinstance(ttl, int) else None)
    try:
        return KeyState(key, await runner.ask(node.address, Client.get(key)), None, expires_at)
    except WrongKindError:
        return KeyState(key, b"", None, expires_at, fields=b"not readable without a leader")


def _fields(value: bytes) -> bytes:
    shown = {shown_key(name): shown_key(data) for name, data in sorted(decode_hash(value).items())}
    return json.dumps(shown, ensure_ascii=False).encode()


def _deadline(ttl_seconds: float | None) -> float | None:
    return None if ttl_seconds is None else time.monotonic() + ttl_seconds


async def follow(
    runner: Runner, node: NodeFacts, key: bytes, *, is_http_lock: bool = False
) -> AsyncIterator[KeyState]:
    """Yield the state of a key now, and after each change. Raise `ClientError`.

    It ends if the node gives no revision. Unlike `Client.watch` it keeps the runner's connection
    for long polls, so that following another key needs no login, and it repeats no refused one.
    """
    while (state := await read(runner, node, key, is_http_lock=is_http_lock)).revision is not None:
        yield state
        await asyncio.sleep(_FOLLOW_PAUSE_SECONDS)
        tag = vtp.Tag(state.revision, int(state.value is not None))
        wait = vtp.Wait(_WAIT_MS, (vtp.Selector(key, tag),))
        await runner.ask(node.address, expecting(wait, vtp.Changed))
