"""Makes the `Listing` of a `ListPrefix`, from a keyspace whose index is complete."""

from __future__ import annotations

from typing import TYPE_CHECKING

import vaylix_protocol as vtp
from vaylix_server.wire_protocols import Listing

if TYPE_CHECKING:
    from vaylix_server.waits.removals import RemovalLog
    from vaylix_server.wire_protocols import ListPrefix
    from vaylix_storage import Keyspace


def listing_of(keyspace: Keyspace, log: RemovalLog, command: ListPrefix, now_ms: int) -> Listing:
    """Return the page. Raises what `command.is_auxiliary` raises."""
    prefix = command.prefix
    items, has_more, last_expiry_ms = _page(keyspace, command, now_ms)
    tag = keyspace.tag(prefix, now_ms, is_prefix=True)[0]
    if command.separator and tag and keyspace.indexed_count(prefix, tag.count + 1) > tag.count:
        # The tag covers the keys that the page has skipped, so their expiries must count, too.
        last_expiry_ms = _last_expiry_ms(keyspace, prefix, now_ms)
    return Listing(
        now_ms,
        tuple(items),
        has_more,
        None if tag is None else vtp.Tag(tag.revision, tag.count),
        log.of_prefix(prefix, now_ms, last_expiry_ms),
    )


def _page(keyspace: Keyspace, command: ListPrefix, now_ms: int) -> tuple[list[vtp.Item], bool, int]:
    """Return the items, whether more follow, and the last expiry of the dead keys among them."""
    table, prefix = keyspace.table, command.prefix
    assert table.index is not None
    count_max = min(command.count or vtp.PREFIX_KEYS_MAX, vtp.PREFIX_KEYS_MAX)
    items: list[vtp.Item] = []
    left_bytes, last_expiry_ms = command.bytes_max, 0
    start = prefix if command.after is None else max(prefix, _behind(command, command.after))
    while keys := table.index.items_from(start):
        start = keys[-1] + b"\0"
        for key in keys:
            if not key.startswith(prefix):
                return items, False, last_expiry_ms
            revision, expires_at_ms = table.stamp(key, 0) or (0, 0)
            if 0 < expires_at_ms <= now_ms:
                last_expiry_ms = max(last_expiry_ms, expires_at_ms)
                continue
            has_value = not command.names_only or command.is_auxiliary(key)
            value = (table.value(key, now_ms) or b"") if has_value else b""
            left_bytes -= command.item_bytes + len(key) + len(value)
            if left_bytes < 0 or len(items) == count_max:
                return items, True, last_expiry_ms
            kind = 0 if value else table.kind(key, now_ms)
            items.append(vtp.make_item(key, value, revision, expires_at_ms, kind))
            if command.separator and (behind := _behind(command, key)) != key + b"\0":
                start = behind
                break
    return items, False, last_expiry_ms


def _last_expiry_ms(keyspace: Keyspace, prefix: bytes, now_ms: int) -> int:
    """Return the last expiry of the dead keys below a prefix."""
    table, start, last_ms = keyspace.table, prefix, 0
    assert table.index is not None
    while keys := [key for key in table.index.items_from(start) if key.startswith(prefix)]:
        start = keys[-1] + b"\0"
        ends = [stamp[1] for key in keys if (stamp := table.stamp(key, 0))]
        last_ms = max([last_ms, *(end_ms for end_ms in ends if end_ms <= now_ms)])
    return last_ms


def _behind(command: ListPrefix, key: bytes) -> bytes:
    """Return where a listing goes on after a key: behind its folder, if it stands for one."""
    position = key.find(command.separator, len(command.prefix)) if command.separator else -1
    if position < 0 or command.is_auxiliary(key):
        return key + b"\0"
    # Keys are UTF-8, which has no such byte.
    return key[: position + len(command.separator)] + b"\xff"
