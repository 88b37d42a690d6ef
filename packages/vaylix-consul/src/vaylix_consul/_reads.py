"""GET of `/v1/kv`."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.json import encode

import vaylix_protocol as vtp
from vaylix_consul._blocking import blocking_query
from vaylix_consul._core.entries import META, Entry, check_key, entry_of, is_visible, names_of
from vaylix_consul._core.fields import is_on
from vaylix_consul._core.responses import TEXT, Response
from vaylix_consul._indexes import Index, Reading, index_of, index_of_present, last_change_of
from vaylix_consul._shared_readings import shared_reading

if TYPE_CHECKING:
    from vaylix_consul._store import Store
    from vaylix_server.wire_protocols import ServerStatus

# The server cannot wait for a prefix with too many keys, so its folders are read this often.
_POLL_MS: Final = 1000


async def get(store: Store, key: bytes, query: dict[str, str], _body: bytes) -> Response:
    """Answer with a key, or with the entries or names under a prefix."""
    is_prefix = is_on(query, "recurse") or is_on(query, "keys")
    check_key(key, store.context.settings.max_key_bytes, is_prefix=is_prefix)
    if is_prefix:
        # Consul takes both spellings.
        separator = (query.get("separator") or query.get("seperator", "")).encode()
        terms = key, separator if is_on(query, "keys") else None
        read = partial(shared_reading, store, vtp.ReadPrefix(key), _read_prefix, *terms)
    else:
        read = partial(store.attempt, _read_key, key, query)
    return await blocking_query(store, read, key, query)


def answer_for(
    entry: Entry, now_ms: int, status: ServerStatus, *, is_raw: bool
) -> tuple[Response, Index]:
    """Return the response for a key that has just been read."""
    if entry.value is None:
        index = index_of(entry.index, status.removals_of(entry.key, now_ms))
        return Response(404, b"", index.value, TEXT), index
    index = index_of_present(entry.index, status.removals_of(entry.key + META, now_ms))
    if is_raw:
        return Response(200, entry.value, index.value, TEXT), index
    return Response(200, encode([entry.shown()]), index.value), index


async def _read_key(store: Store, key: bytes, query: dict[str, str]) -> Reading:
    await store.admit(vtp.Get(key))
    view = await store.read(names_of(key))
    entry = entry_of(key, view.items, view.now_ms)
    response, index = answer_for(
        entry, view.now_ms, store.context.status, is_raw=is_on(query, "raw")
    )
    return Reading(response, index, view.selectors(), _ms_until(entry.held_until_ms, view.now_ms))


async def _read_prefix(store: Store, prefix: bytes, separator: bytes | None) -> Reading:
    """Read the entries, or with a separator, which may be empty, the names."""
    view, removals = await store.list_prefix(prefix, separator)
    highest = 0 if view.tag is None else view.tag.revision
    elements, ends = [], []
    async for names in store.slices(list(view.items)):
        for key in filter(is_visible, names):
            entry = entry_of(key, view.items, view.now_ms)
            highest = max(highest, last_change_of(entry, view.items, view.now_ms, removals))
            if entry.held_until_ms:
                ends.append(entry.held_until_ms)
            # A hash is not listed, but it may stand for a folder.
            if entry.value is None and not (separator and separator in key[len(prefix) :]):
                continue
            shown = entry.shown() if separator is None else _cut(key, prefix, separator)
            elements.append(encode(shown))
    index = index_of(highest, removals, is_complete=view.tag is not None)
    if elements or not (separator is None or prefix):
        response = Response(200, b"[%b]" % b",".join(elements), index.value)
    else:
        response = Response(404, b"", index.value, TEXT)
    if view.tag is None and separator and len(view.items) < vtp.PREFIX_KEYS_MAX:
        # The wait for any one key shows when the client leaves.
        return Reading(response, index, view.selectors()[:1], _POLL_MS)
    valid_for_ms = _ms_until(min(ends, default=0), view.now_ms)
    return Reading(response, index, view.prefix_selectors(prefix), valid_for_ms)


def _ms_until(end_ms: int, now_ms: int) -> int:
    return end_ms and end_ms - now_ms + 1


def _cut(key: bytes, prefix: bytes, separator: bytes) -> str:
    position = key.find(separator, len(prefix)) if separator else -1
    return (key if position < 0 else key[: position + len(separator)]).decode()
