"""READ, READ PREFIX, ATOMIC and the comparison of WAIT on the dictionary of the toy server."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final

from vaylix_protocol import (
    PREFIX_KEYS_MAX,
    Atomic,
    AtomicResult,
    Changed,
    ErrorCode,
    ErrorReply,
    Expiration,
    Get,
    GetDel,
    GetEx,
    Item,
    ItemPage,
    Items,
    MGet,
    Read,
    ReadPrefix,
    Set,
    Tag,
    TimeUnit,
    ValueGuard,
    Wait,
    error_reply,
)

if TYPE_CHECKING:
    from vaylix_client._toy.store import ToyStore
    from vaylix_protocol import Guard, Reply


ITEM_COMMANDS: Final = (Read, ReadPrefix, Wait, Atomic)

_PAGE_ITEMS: Final = 1000


def answer_items(store: ToyStore, command: Read | ReadPrefix | Wait | Atomic) -> Reply:
    """Execute a command; WAIT is answered as at its timeout."""
    if isinstance(command, Read):
        return Items(store.now_ms, tuple(_item(store, key) for key in command.keys))
    if isinstance(command, ReadPrefix):
        return _page(store, command)
    if isinstance(command, Wait):
        return Changed(changed(store, command))
    return _atomic(store, command)


def changed(store: ToyStore, command: Wait) -> tuple[int, ...]:
    """Return the positions of the selectors whose tags differ."""
    return tuple(
        position
        for position, each in enumerate(command.selectors)
        if each.tag != (_tag(store, each.name) if each.is_prefix else _item(store, each.name).tag)
    )


def _item(store: ToyStore, key: bytes) -> Item:
    if key not in store.values:
        return Item(key, None, 0, 0)
    ttl_ms = store.ttl_ms(key)
    expires_at_ms = 0 if ttl_ms is None else store.now_ms + ttl_ms
    return Item(key, store.values[key], store.revisions.get(key, 1), expires_at_ms)


def _tag(store: ToyStore, prefix: bytes) -> Tag | None:
    revisions = [store.revisions.get(key, 1) for key in store.values if key.startswith(prefix)]
    if len(revisions) > PREFIX_KEYS_MAX:
        return None
    return Tag(max(revisions, default=0), len(revisions))


def _page(store: ToyStore, command: ReadPrefix) -> ItemPage:
    prefix, after = command.prefix, command.after
    keys = sorted(k for k in store.values if k.startswith(prefix) and (after is None or k > after))
    count = min(command.count or _PAGE_ITEMS, _PAGE_ITEMS)
    items = tuple(_item(store, key) for key in keys[:count])
    return ItemPage(store.now_ms, items, len(keys) > count, _tag(store, prefix))


def _atomic(store: ToyStore, command: Atomic) -> Reply:
    once = command.once
    if once is None:
        return _run(store, command)
    for part in command.commands:
        if isinstance(part, Get | GetDel | GetEx | MGet) or getattr(part, "return_previous", False):
            detail = "a command that returns stored values cannot run under ONCE"
            return error_reply(ErrorCode.INVALID_ATOMIC, detail=detail)
    digest = hashlib.sha256(repr((command.guards, command.commands)).encode()).hexdigest().encode()
    value = store.values.get(once.key)
    if value is not None:
        recorded_digest, recorded = store.records.get(once.key, (None, None))
        if recorded is None or value != recorded_digest or (recorded.succeeded and value != digest):
            return error_reply(ErrorCode.ONCE_KEY_IN_USE, key=once.key.decode())
        if value == digest:
            return AtomicResult(
                store.now_ms,
                recorded.succeeded,
                recorded.revision,
                recorded.results,
                (),
                is_repeat=True,
            )
    result = _run(store, command)
    if isinstance(result, AtomicResult):
        store.apply(
            Set(once.key, digest, expiration=Expiration(TimeUnit.MILLISECONDS, once.ttl_ms))
        )
        store.records[once.key] = (digest, result)
    return result


def _run(store: ToyStore, command: Atomic) -> AtomicResult | ErrorReply:
    items = tuple(_item(store, guard.key) for guard in command.guards)
    if not all(map(_holds, command.guards, items)):
        return AtomicResult(
            store.now_ms, succeeded=False, revision=0, results=(), items=items, is_repeat=False
        )
    results = store.apply_all(command.commands)
    if isinstance(results, ErrorReply):
        return results
    writes = not all(getattr(part, "reads_only", False) for part in command.commands)
    revision = store.revision if writes else 0
    return AtomicResult(
        store.now_ms, succeeded=True, revision=revision, results=results, items=(), is_repeat=False
    )


def _holds(guard: Guard, item: Item) -> bool:
    if isinstance(guard, ValueGuard):
        return item.value == guard.value
    return item.revision == guard.revision and guard.expires_at_ms in {None, item.expires_at_ms}
