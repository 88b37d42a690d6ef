"""PUT and DELETE of `/v1/kv`, and `/v1/txn`: check the rights, read, evaluate, commit."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_consul._core.entries import check_key, decoded, deletions, names_of
from vaylix_consul._core.evaluation import Evaluation
from vaylix_consul._core.operations import (
    ON_TREES,
    UNCONDITIONAL,
    Operation,
    Verb,
    delete_of,
    operations_of,
    put_of,
)
from vaylix_consul._core.responses import HttpError, Response, json_response, too_large
from vaylix_consul._core.sessions import HELD_KEYS_MAX, Session, priority_name, record_name
from vaylix_consul._sessions import admit_change, holdings_of
from vaylix_consul._store import ITEM_BYTES, KEY_WORK_BYTES, ConflictError, Store, View

if TYPE_CHECKING:
    from collections.abc import Awaitable, Sequence

# The stored keys under the prefixes of a transaction, and in one step of a recursive delete.
TREE_KEYS_MAX: Final = 2000
_STORING: Final = frozenset((Verb.SET, Verb.CAS))
_WITH_VALUE: Final = _STORING | {Verb.LOCK, Verb.UNLOCK}
# These may store nothing, so only their commit can meet the memory limit.
_OTHER_WRITES: Final = frozenset((Verb.LOCK, Verb.UNLOCK, Verb.DELETE, Verb.DELETE_CAS))
_KEY_WRITES: Final = _STORING | _OTHER_WRITES
# How often an acquire looks whether a renewal, or the offer to a waiter, still has priority.
_POLL_SECONDS: Final = 0.01
_TRUE: Final = Response(200, b"true")
_FALSE: Final = Response(200, b"false")


async def put(store: Store, key: bytes, query: dict[str, str], body: bytes) -> Response:
    """Set, compare and set, acquire or release a key."""
    return await _write(store, put_of(key, query, body))


async def delete(store: Store, key: bytes, query: dict[str, str], _body: bytes) -> Response:
    """Delete a key or a prefix."""
    operation = delete_of(key, query)
    if operation.verb is not Verb.DELETE_TREE:
        return await _write(store, operation)
    await _admit(store, operation, reveals_key=True)
    if not key:
        store.audit_clear()
    after = None
    while after := await store.attempt(_delete_page, key, after):
        pass
    return _TRUE


async def transaction(store: Store, _name: bytes, _query: dict[str, str], body: bytes) -> Response:
    """Carry out all operations, or none."""
    await store.turn_budget.take(4 * len(body))
    operations = operations_of(body)
    await store.turn_budget.take(KEY_WORK_BYTES * len(operations))
    store.announce_write([each.key for each in operations if each.verb in _KEY_WRITES])
    for operation in operations:
        # The index in the result of a `set` shows whether the key had that value.
        await _admit(store, operation, reveals_key=operation.verb is not Verb.DELETE)
    evaluation, revision = await _carry_out(store, operations)
    if evaluation.failures:
        errors = [{"OpIndex": at, "What": each.text} for at, each in evaluation.failures.items()]
        return json_response({"Results": None, "Errors": errors}, 409)
    return json_response({"Results": evaluation.shown_results(revision), "Errors": None})


async def _write(store: Store, operation: Operation) -> Response:
    store.announce_write((operation.key,))
    await _admit(store, operation, reveals_key=operation.verb not in UNCONDITIONAL)
    evaluation, _ = await _carry_out(store, (operation,))
    if (failure := evaluation.failures.get(0)) is None:
        return _TRUE
    if failure.status:
        raise HttpError(failure.status, failure.text)
    return _FALSE


async def _admit(store: Store, operation: Operation, *, reveals_key: bool) -> None:
    verb, key, settings = operation.verb, operation.key, store.context.settings
    check_key(key, settings.max_key_bytes, is_prefix=verb in ON_TREES)
    if verb in ON_TREES:
        await store.admit(vtp.ReadPrefix(key))
        if verb is Verb.DELETE_TREE:
            store.require("write", key)
        return
    if len(operation.value) > settings.max_value_bytes and verb in _WITH_VALUE:
        raise too_large(f"Value({len(operation.value)} bytes)", settings.max_value_bytes)
    if verb in _STORING:
        await store.admit(vtp.Set(key, operation.value))
    elif verb in _OTHER_WRITES:
        await store.admit(vtp.Del((key,)))
    if reveals_key:
        await store.admit(vtp.Get(key))
    if verb is Verb.LOCK:
        await admit_change(store)
    if verb is Verb.LOCK or (operation.flags and verb in _STORING):
        store.require("write", key)


def _carry_out(store: Store, operations: Sequence[Operation]) -> Awaitable[tuple[Evaluation, int]]:
    session_ids = {each.session for each in operations if each.verb is Verb.LOCK}
    if session_ids:
        return _acquire(store, operations, session_ids)
    return store.attempt(_transact, operations, session_ids)


async def _acquire(
    store: Store, operations: Sequence[Operation], session_ids: set[str]
) -> tuple[Evaluation, int]:
    """Acquires of one session conflict with each other, so they repeat one at a time.

    Otherwise each would reserve the record, and a renewal would wait behind all of them.
    """
    if (outcome := await store.attempt(_transact_once, operations, session_ids)) is not None:
        return outcome
    repeats = count()

    async def repeat(store: Store) -> tuple[Evaluation, int]:
        # A reservation ends a conflict with other writes, but not the offer to a waiting client.
        if next(repeats) > 1:
            await asyncio.sleep(_POLL_SECONDS)
        return await _transact(store, operations, session_ids)

    return await store.attempt_in_queue(record_name(min(session_ids)), repeat)


async def _transact_once(
    store: Store, operations: Sequence[Operation], session_ids: set[str]
) -> tuple[Evaluation, int] | None:
    try:
        return await _transact(store, operations, session_ids)
    except ConflictError:
        return None


async def _transact(
    store: Store, operations: Sequence[Operation], session_ids: set[str]
) -> tuple[Evaluation, int]:
    view = await _read(store, operations, session_ids)
    sessions: dict[str, Session] = {}
    for session_id in session_ids:
        if view.items[priority_name(session_id)].value is not None:
            await asyncio.sleep(_POLL_SECONDS)
            raise ConflictError
        item = view.items[record_name(session_id)]
        if (session := decoded(item, Session)) is not None:
            if len(session.keys) + len(operations) > HELD_KEYS_MAX:
                session = (await holdings_of(store, item, session)).pruned()
            sessions[session_id] = session
    step = store.clock.latest_step(view.now_ms) if sessions else None
    evaluation = Evaluation(operations, view.items, sessions, view.now_ms, step, store.username)
    if len(operations) > 1:
        # Many operations can return the same value.
        size = sum(
            ITEM_BYTES + len(each.key) + len(each.value or b"") for each in evaluation.results
        )
        store.charge(size)
        await store.turn_budget.take(size)
    if (atomic := evaluation.atomic()) is None:
        return evaluation, 0
    try:
        return evaluation, await store.commit(atomic)
    except HttpError as error:
        if not error.is_over_quota or (release := evaluation.bare_release()) is None:
            raise
        return evaluation, await store.commit(release)


async def _read(store: Store, operations: Sequence[Operation], session_ids: set[str]) -> View:
    """Read all that the operations name, as of one moment."""
    names: dict[bytes, None] = {}
    for session_id in session_ids:
        names[record_name(session_id)] = names[priority_name(session_id)] = None
    trees: list[tuple[bytes, View]] = []
    for operation in operations:
        if operation.verb not in ON_TREES:
            names.update(dict.fromkeys(names_of(operation.key)))
            continue
        tree = await store.read_prefix(operation.key, with_values=operation.verb is Verb.GET_TREE)
        trees.append((operation.key, tree))
        if sum(len(each.items) for _, each in trees) > TREE_KEYS_MAX:
            why = (
                f"the prefixes of a transaction may have {TREE_KEYS_MAX} stored keys; use ?recurse"
            )
            raise HttpError(413, why)
    if names:
        view = await store.read(tuple(names))
    else:
        view = View({}, trees[-1][1].now_ms if trees else 0)
    for prefix, tree in trees:
        if len(operations) > 1 and (await store.page(prefix, None, 1)).tag != tree.tag:
            raise ConflictError
        # The first read of a key wins: if it was for a delete, no later operation sees the value.
        view = View(tree.items | view.items, view.now_ms)
    if len(view.items) > 5:
        await store.turn_budget.take(KEY_WORK_BYTES * len(view.items))
    return view


async def _delete_page(store: Store, prefix: bytes, after: bytes | None) -> bytes | None:
    """Delete the next keys under a prefix; return the last of them if more follow."""
    settings = store.context.settings
    count = max(1, min(TREE_KEYS_MAX, settings.max_keys_per_batch // 2))
    page = await store.page(prefix, after, count)
    await store.turn_budget.take(KEY_WORK_BYTES * len(page.items))
    items = {item.key: item for item in page.items}
    for deletion in deletions(items, page.now_ms, settings.max_key_bytes):
        try:
            await store.commit(deletion)
        except ConflictError:
            if not deletion.guards:
                raise
    return page.items[-1].key if page.has_more else None
