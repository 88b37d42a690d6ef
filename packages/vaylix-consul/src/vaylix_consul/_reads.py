"""GET of `/v1/kv`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.json import encode

import vaylix_protocol as vtp
from vaylix_consul._blocking import Reading, blocking_query
from vaylix_consul._core.entries import (
    EMPTY_INDEX,
    Entry,
    check_key,
    entry_of,
    is_visible,
    names_of,
    prefix_index,
)
from vaylix_consul._core.responses import TEXT, Response

if TYPE_CHECKING:
    from vaylix_consul._store import Store


async def get(store: Store, key: bytes, query: dict[str, str], _body: bytes) -> Response:
    """Answer with a key, or with the entries or names under a prefix."""
    is_prefix = "recurse" in query or "keys" in query
    check_key(key, store.context.settings.max_key_bytes, is_prefix=is_prefix)
    return await blocking_query(store, _read_prefix if is_prefix else _read_key, key, query)


async def _read_key(store: Store, key: bytes, query: dict[str, str]) -> Reading:
    await store.admit(vtp.Get(key))
    view = await store.read(names_of(key))
    entry = entry_of(key, view.items, view.now_ms)
    if entry.value is None:
        response = Response(404, b"", EMPTY_INDEX, TEXT)
    elif "raw" in query:
        response = Response(200, entry.value, entry.index, TEXT)
    else:
        response = Response(200, encode([entry.shown()]), entry.index)
    return Reading(response, view, None, entry.held_until_ms)


async def _read_prefix(store: Store, prefix: bytes, query: dict[str, str]) -> Reading:
    await store.admit(vtp.ReadPrefix(prefix))
    has_values = "keys" not in query
    # Consul takes both spellings.
    separator = (query.get("separator") or query.get("seperator", "")).encode()
    view = await store.read_prefix(prefix, with_values=has_values)
    entries: list[Entry] = []
    # Encoded elements of the list, as an ordered set: many keys are cut to one name.
    elements: dict[bytes, None] = {}
    async for names in store.slices(list(view.items)):
        for key in filter(is_visible, names):
            entries.append(entry := entry_of(key, view.items, view.now_ms))
            elements[encode(entry.shown() if has_values else _cut(key, prefix, separator))] = None
    if entries:
        response = Response(200, b"[%b]" % b",".join(elements), prefix_index(entries))
    elif has_values or prefix:
        response = Response(404, b"", EMPTY_INDEX, TEXT)
    else:
        response = Response(200, b"[]", EMPTY_INDEX)
    ends = [entry.held_until_ms for entry in entries if entry.held_until_ms]
    return Reading(response, view, prefix, min(ends, default=0))


def _cut(key: bytes, prefix: bytes, separator: bytes) -> str:
    position = key.find(separator, len(prefix)) if separator else -1
    return (key if position < 0 else key[: position + len(separator)]).decode()
