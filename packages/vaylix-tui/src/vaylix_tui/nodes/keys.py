"""Listing, reading and following keys, on servers with and without revisions."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_client import Client
from vaylix_client.errors import NotLeaderError, UnsupportedCommandError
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


async def read(runner: Runner, node: NodeFacts, key: bytes) -> KeyState:
    """Read a key, with its revision if the node can give it. Raise `ClientError`."""
    if has_revisions(node):
        with suppress(NotLeaderError, UnsupportedCommandError):
            item = await runner.ask(node.address, Client.read(key))
            return KeyState(key, item.value, item.revision, _deadline(item.ttl))
    value, ttl = await asyncio.gather(
        runner.ask(node.address, Client.get(key)), runner.ask(node.address, Client.ttl(key))
    )
    return KeyState(key, value, None, _deadline(ttl if isinstance(ttl, int) else None))


def _deadline(ttl_seconds: float | None) -> float | None:
    return None if ttl_seconds is None else time.monotonic() + ttl_seconds


async def follow(runner: Runner, node: NodeFacts, key: bytes) -> AsyncIterator[KeyState]:
    """Yield the state of a key now, and after each change. Raise `ClientError`.

    It ends if the node gives no revision. Unlike `Client.watch` it keeps the runner's connection
    for long polls, so that following another key needs no login, and it repeats no refused one.
    """
    while (state := await read(runner, node, key)).revision is not None:
        yield state
        await asyncio.sleep(_FOLLOW_PAUSE_SECONDS)
        tag = vtp.Tag(state.revision, int(state.value is not None))
        wait = vtp.Wait(_WAIT_MS, (vtp.Selector(key, tag),))
        await runner.ask(node.address, expecting(wait, vtp.Changed))
