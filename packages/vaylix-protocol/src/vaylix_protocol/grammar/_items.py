"""The items of READ and READ PREFIX as lines, as a table or as JSON."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from vaylix_protocol._escapes import escape_controls
from vaylix_protocol._replies import ItemPage
from vaylix_protocol.grammar._text import format_data, format_key, format_table
from vaylix_protocol.hashes import KIND, decode_hash

if TYPE_CHECKING:
    from vaylix_protocol._coordination import Item
    from vaylix_protocol._replies import AtomicResult, Items


_COLUMNS: Final = ("key", "value", "revision", "ttl_ms")


def format_ttl(ttl_ms: int | None) -> str:
    """Return a time to live, or `none`."""
    return "none" if ttl_ms is None else str(ttl_ms)


def item_lines(reply: Items | ItemPage | AtomicResult) -> str:
    """Return one line for each item; control characters are escaped."""
    lines = [
        escape_controls(f"{key}={value}, revision={revision}, ttl_ms={ttl}")
        for key, value, revision, ttl in _rows(reply)
    ]
    return ("\n".join(lines) or "(empty)") + _continuation(reply)


def items_table(reply: Items | ItemPage) -> str:
    """Return a table with one row for each item."""
    return format_table(_COLUMNS, _rows(reply)) + _continuation(reply)


def items_json(reply: Items | ItemPage) -> str:
    """Return an array of items; for a page, an object with that array and `has_more`."""
    items = [
        {
            "key": format_data(item.key),
            "value": None if item.value is None or item.kind else format_data(item.value),
            **({"fields": _fields(item)} if item.kind == KIND else {}),
            "revision": item.revision,
            "ttl_ms": _ttl_ms(item, reply.now_ms),
        }
        for item in reply.items
    ]
    shown = {"items": items, "has_more": reply.has_more} if isinstance(reply, ItemPage) else items
    return json.dumps(shown, indent=2, ensure_ascii=False)


def _rows(reply: Items | ItemPage | AtomicResult) -> list[tuple[str, str, str, str]]:
    return [
        (
            format_key(item.key),
            _shown_value(item),
            str(item.revision),
            format_ttl(_ttl_ms(item, reply.now_ms)),
        )
        for item in reply.items
    ]


def _shown_value(item: Item) -> str:
    if item.kind == KIND and (fields := _fields(item)):
        return f"(hash) {json.dumps(fields, ensure_ascii=False)}"
    if item.value is not None and not item.kind:
        return format_data(item.value)
    return "(hash)" if item.revision else "(nil)"


def _fields(item: Item) -> dict[str, str]:
    return {format_data(name): format_data(data) for name, data in sorted_fields(item.value or b"")}


def sorted_fields(value: bytes) -> list[tuple[bytes, bytes]]:
    """Return the fields of a hash; none for a malformed one, which a plugin could store."""
    try:
        return sorted(decode_hash(value).items())
    except ValueError:
        return []


def _ttl_ms(item: Item, now_ms: int) -> int | None:
    return max(0, item.expires_at_ms - now_ms) if item.expires_at_ms else None


def _continuation(reply: Items | ItemPage | AtomicResult) -> str:
    if not (isinstance(reply, ItemPage) and reply.has_more):
        return ""
    if not reply.items:
        return "\n(more)"
    return f"\n(more after {format_key(reply.items[-1].key)})"
