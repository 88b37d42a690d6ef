"""The endpoints under `/v1/session`."""

from __future__ import annotations

import uuid
from contextlib import suppress
from functools import partial

from msgspec.json import encode

import vaylix_protocol as vtp
from vaylix_consul._blocking import blocking_query
from vaylix_consul._core.entries import LOCK, META, Entry, decoded, entry_of
from vaylix_consul._core.responses import HttpError, Response, json_response
from vaylix_consul._core.sessions import (
    SESSIONS,
    Holdings,
    Session,
    new_session,
    priority_claim,
    priority_name,
    record_name,
)
from vaylix_consul._indexes import Reading, index_of, index_of_present
from vaylix_consul._shared_readings import shared_reading
from vaylix_consul._store import KEY_WORK_BYTES, ConflictError, Store
from vaylix_protocol import ErrorCode


async def create(store: Store, _name: bytes, _query: dict[str, str], body: bytes) -> Response:
    """Make a session."""
    await admit_change(store)
    await store.turn_budget.take(4 * len(body))
    session = new_session(body, store.context.status.node_name(), store.username)
    session_id = str(uuid.uuid4())
    name = record_name(session_id)
    commands: list[vtp.AtomicPart] = [vtp.Set(name, encode(session))]
    if session.lifetime_ms:
        commands.append(vtp.ExpireMs(name, session.lifetime_ms))
    await store.attempt(Store.commit, vtp.Atomic((), tuple(commands)))
    return json_response({"ID": session_id})


async def renew(store: Store, name: bytes, _query: dict[str, str], _body: bytes) -> Response:
    """Restart the TTL of a session."""
    await admit_change(store)
    return await store.attempt(_renew, _id_of(name))


async def destroy(store: Store, name: bytes, _query: dict[str, str], _body: bytes) -> Response:
    """End a session, if it exists."""
    await admit_change(store)
    await store.attempt(_destroy, _id_of(name))
    return Response(200, b"true")


async def info(store: Store, name: bytes, query: dict[str, str], _body: bytes) -> Response:
    """Answer with a list of one session, or of none."""
    record = record_name(_id_of(name))
    return await blocking_query(store, partial(store.attempt, _read_one, record), record, query)


async def listing(store: Store, node: bytes, query: dict[str, str], _body: bytes) -> Response:
    """Answer with all sessions, or with those of a node."""
    read = partial(shared_reading, store, vtp.ReadPrefix(SESSIONS), _read_all, node)
    return await blocking_query(store, read, SESSIONS, query)


async def admit_change(store: Store) -> None:
    """Raise unless the user may read and write sessions."""
    try:
        await store.admit(vtp.Del((SESSIONS,)))
    except HttpError as error:
        # The checks below name the missing grant.
        if error.refusal.code != ErrorCode.PERMISSION_DENIED.code:
            raise
    store.require("read", SESSIONS)
    store.require("write", SESSIONS)


async def holdings_of(store: Store, item: vtp.Item, session: Session) -> Holdings:
    """Read which keys a session still holds."""
    session_id = item.key.removeprefix(SESSIONS).decode()
    held: list[Entry] = []
    items: dict[bytes, vtp.Item] = {}
    # In parts, so that the keys of other users cannot exceed a lowered limit.
    size = max(1, store.context.settings.max_keys_per_batch // 2)
    for start in range(0, len(session.keys), size):
        keys = [key.encode() for key in session.keys[start : start + size]]
        view = await store.read(tuple(key + end for key in keys for end in (META, LOCK)))
        await store.turn_budget.take(KEY_WORK_BYTES * len(keys))
        # A key that another port has deleted counts as held, since that port may set it again.
        items |= view.items | {key: vtp.Item(key, b"", 1, 0) for key in keys}
        entries = [entry_of(key, items, view.now_ms) for key in keys]
        held += [each for each in entries if each.session == session_id]
    return Holdings(item, session, held, items)


def _id_of(name: bytes) -> str:
    if not name:
        raise HttpError(400, "Missing session")
    return name[:40].decode(errors="replace")


async def _find(store: Store, session_id: str) -> tuple[Holdings | None, vtp.Item]:
    """Read the user's share of a session, and its priority mark."""
    view = await store.read((record_name(session_id), priority_name(session_id)))
    item, mark = view.items.values()
    if (session := decoded(item, Session)) is None:
        return None, mark

    def is_permitted(key: bytes) -> bool:
        # The guard on the lock needs the right to read.
        return store.permits("write", key) and store.permits("read", key + LOCK)

    return (await holdings_of(store, item, session)).share_of(store.username, is_permitted), mark


async def _commit_before_acquires(store: Store, atomic: vtp.Atomic, mark: vtp.Item) -> None:
    """Commit. After a conflict, make the acquires of the session wait for the next attempt."""
    if mark.value is not None:
        await store.commit(vtp.Atomic(atomic.guards, (*atomic.commands, vtp.Del((mark.key,)))))
        return
    try:
        await store.commit(atomic)
    except ConflictError:
        # The next attempt works without the mark, which the memory limit refuses.
        with suppress(HttpError):
            await store.commit(priority_claim(mark.key))
        raise


async def _renew(store: Store, session_id: str) -> Response:
    found, mark = await _find(store, session_id)
    if found is None:
        raise HttpError(404, f"Session id '{session_id}' not found")
    if found.session.lifetime_ms:
        await _commit_before_acquires(store, found.renewal(), mark)
    return json_response([found.session.shown(found.item)])


async def _destroy(store: Store, session_id: str) -> None:
    found, mark = await _find(store, session_id)
    if found is None:
        return
    try:
        await _commit_before_acquires(store, found.destruction(may_store=True), mark)
    except HttpError as error:
        if not error.is_over_quota:
            raise
        await _commit_before_acquires(store, found.destruction(may_store=False), mark)


async def _read_one(store: Store, name: bytes) -> Reading:
    await store.admit(vtp.Get(name))
    view = await store.read((name,))
    item = view.items[name]
    shown = [] if (session := decoded(item, Session)) is None else [session.shown(item)]
    removals = store.context.status.removals_of(name, view.now_ms)
    index = index_of_present(item.revision, removals) if item.revision else index_of(0, removals)
    return Reading(Response(200, encode(shown), index.value), index, view.selectors())


async def _read_all(store: Store, node: bytes) -> Reading:
    view, removals = await store.list_prefix(SESSIONS, None)
    elements, highest = [], 0
    async for items in store.slices(list(view.items.values())):
        for item in items:
            session = decoded(item, Session)
            if session is not None and node in {b"", session.node.encode()}:
                elements.append(encode(session.shown(item)))
                highest = max(highest, item.revision)
    index = index_of(highest, removals, is_complete=view.tag is not None)
    response = Response(200, b"[%b]" % b",".join(elements), index.value)
    return Reading(response, index, view.prefix_selectors(SESSIONS))
