"""Evaluates operations on a copy of their keys, and yields the ATOMIC that has the same effect.

An ATOMIC has few guards, so two rules let `K` and `K␛lock` stand for all three stored keys:

- A write stores `K`, and also `K␛lock` if it leaves the key held.
- The end of a session changes the revision or the expiry of `K␛lock`.

A renewal changes only expiries, which writes copy. So every guard names the expiry, too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.json import encode
from msgspec.structs import replace

import vaylix_protocol as vtp
from vaylix_consul._core.delays import ClockStep, is_delayed_by_step, meta_for
from vaylix_consul._core.entries import (
    LOCK,
    META,
    Entry,
    Items,
    Lock,
    entry_of,
    is_visible,
    stored,
)
from vaylix_consul._core.operations import ON_TREES, UNCONDITIONAL, Operation, Verb
from vaylix_consul._core.sessions import HELD_KEYS_MAX, Session, record_name
from vaylix_protocol.consul_keys import CLIENT_LOCK_OWNER

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

# The index of an entry that this transaction has written.
_UNCOMMITTED: Final = -1


class Failure(msgspec.Struct, frozen=True, gc=False):
    """Why an operation has failed. A single write answers `false`, unless there is a `status`."""

    text: str
    status: int = 0


_MISSING_SESSION: Final = Failure("missing session", 500)
_NEED_STRING: Final = frozenset({Verb.CAS, Verb.LOCK, Verb.DELETE_CAS, Verb.CHECK_NOT_EXISTS})


class Evaluation:
    """The outcome of operations. With `failures`, which are by position, nothing may be written."""

    def __init__(
        self,
        operations: Sequence[Operation],
        items: Items,
        sessions: Mapping[str, Session],
        now_ms: int,
        clock_step: ClockStep | None = None,
        username: str = "",
    ) -> None:
        self._operations = operations
        self._items = items
        self._sessions = dict(sessions)
        self._now_ms = now_ms
        self._clock_step = clock_step
        self._username = username
        self._entries: dict[bytes, Entry] = {}
        # Ordered sets: the keys that the outcome depends on, changed keys and sessions.
        self._guarded: dict[bytes, None] = {}
        self._changed: dict[bytes, None] = {}
        self._changed_sessions: dict[str, None] = {}
        self.results: list[Entry] = []
        # Like Consul, report lock delays without any other failure.
        self.failures = {
            position: Failure(
                f"failed to lock key {_quoted(self._entry(each.key))} due to lock delay"
            )
            for position, each in enumerate(operations)
            if each.verb is Verb.LOCK and self._is_delayed(each)
        }
        for position, operation in enumerate(() if self.failures else operations):
            if operation.verb in ON_TREES:
                self._on_tree(operation)
                continue
            self._guarded[operation.key] = None
            step = self._STEPS.get(operation.verb, Evaluation._check)
            entry = self._entry(operation.key)
            if entry.index and entry.value is None and operation.verb in _NEED_STRING:
                why = f"key {_quoted(entry)} holds a Redis hash; delete it, or use another key"
                self.failures[position] = Failure(why, 409)
            elif (failure := step(self, operation, entry)) is not None:
                self.failures[position] = failure

    def shown_results(self, revision: int) -> list[object]:
        """Return the results as JSON objects, given the revision of the commit."""
        return [
            {"KV": (replace(each, index=revision) if each.index == _UNCOMMITTED else each).shown()}
            for each in self.results
        ]

    def atomic(self) -> vtp.Atomic | None:
        """Return what to commit, or None if nothing changes."""
        commands = [part for key in self._changed for part in self._writes(self._entries[key])]
        if self.failures or not commands:
            return None
        for session_id in self._changed_sessions:
            record = encode(self._sessions[session_id])
            commands.append(vtp.Set(record_name(session_id), record, keep_ttl=True))
        return vtp.Atomic(self._guards(), tuple(commands))

    def bare_release(self) -> vtp.Atomic | None:
        """Return a single release in a form that needs no room; None for new flags or more data."""
        first = self._operations[0]
        if len(self._operations) > 1 or first.verb is not Verb.UNLOCK:
            return None
        key, old = first.key, entry_of(first.key, self._items, self._now_ms)
        if len(first.value) > len(old.value or b"") or first.flags not in {0, old.flags}:
            return None
        unlock, meta = vtp.Del((key + LOCK,)), self._items[key + META]
        if first.value in {b"", old.value}:
            return vtp.Atomic(self._guards(), (unlock, vtp.Persist(key), vtp.Persist(meta.key)))
        # A full server takes a guarded write that is no longer than the stored value.
        # `Meta` is stored again, since a key that is newer counts as written by another port.
        guards = *self._guards(), vtp.RevisionGuard(meta.key, meta.revision)
        writes = vtp.Set(key, first.value), vtp.Set(meta.key, meta.value or b"")
        return vtp.Atomic(guards, (unlock, *writes))

    def _entry(self, key: bytes) -> Entry:
        if key not in self._entries:
            self._entries[key] = entry_of(key, self._items, self._now_ms)
        return self._entries[key]

    def _exists(self, name: bytes) -> bool:
        return name in self._items and self._items[name].value is not None

    def _is_delayed(self, operation: Operation) -> bool:
        entry, session = self._entry(operation.key), self._sessions.get(operation.session)
        if entry.is_delayed or session is None or self._clock_step is None:
            return entry.is_delayed
        return is_delayed_by_step(
            entry, self._items, session.delay_ms, self._clock_step, self._now_ms
        )

    def _set(self, operation: Operation, entry: Entry) -> Failure | None:
        if operation.verb is Verb.CAS and entry.index != operation.index:
            return Failure(f"failed to set key {_quoted(entry)}, index is stale")
        # As in Consul, the holder stays and the lock index does not.
        expires_at_ms = entry.expires_at_ms if entry.session else 0
        self._store(operation, replace(entry, lock_index=0, expires_at_ms=expires_at_ms))
        return None

    def _lock(self, operation: Operation, entry: Entry) -> Failure | None:
        if not (session_id := operation.session):
            return _MISSING_SESSION
        if (session := self._sessions.get(session_id)) is None:
            # Patroni makes a new session after this status and these words.
            return Failure(f'invalid session "{session_id[:40]}"', 500)
        is_client_lock = entry.expires_at_ms and CLIENT_LOCK_OWNER.match(entry.value or b"")
        if entry.session != session_id and (entry.session or is_client_lock):
            return Failure(f"failed to lock key {_quoted(entry)}, lock is already held")
        end_ms = self._items[record_name(session_id)].expires_at_ms
        if not entry.session:
            keys = session.acquirer_by_key() | {entry.key.decode(): self._username}
            if len(keys) > HELD_KEYS_MAX:
                return Failure(f"a session may hold {HELD_KEYS_MAX} keys; use another one", 413)
            self._sessions[session_id] = session.with_keys(keys)
            self._changed_sessions[session_id] = None
            entry = replace(
                entry,
                lock_index=entry.lock_index + 1,
                session=session_id,
                delay_ms=session.delay_ms,
                held_until_ms=end_ms,
            )
        self._store(operation, replace(entry, expires_at_ms=end_ms if session.deletes_keys else 0))
        return None

    def _unlock(self, operation: Operation, entry: Entry) -> Failure | None:
        if not operation.session:
            return _MISSING_SESSION
        if entry.session != operation.session:
            why = "lock isn't held, or is held by another session"
            return Failure(f"failed to unlock key {_quoted(entry)}, {why}")
        self._store(operation, replace(entry, session="", expires_at_ms=0))
        return None

    def _store(self, operation: Operation, entry: Entry) -> None:
        entry = replace(entry, value=operation.value, flags=operation.flags)
        # A write of equal content keeps the index, and wakes no watcher.
        if entry != self._entries[entry.key]:
            entry.index = _UNCOMMITTED
            self._entries[entry.key], self._changed[entry.key] = entry, None
        self.results.append(replace(entry, value=None))

    def _delete(self, operation: Operation, entry: Entry) -> Failure | None:
        if operation.verb is Verb.DELETE_CAS and entry.index not in {0, operation.index}:
            return Failure(f"failed to delete key {_quoted(entry)}, index is stale")
        self._entries[entry.key] = Entry(entry.key, is_delayed=entry.is_delayed)
        self._changed[entry.key] = None
        return None

    def _check(self, operation: Operation, entry: Entry) -> Failure | None:
        verb = operation.verb
        if verb is Verb.CHECK_NOT_EXISTS:
            return None if entry.value is None else Failure(f"key {_quoted(entry)} exists")
        if entry.value is None and verb is not Verb.GET_OR_EMPTY:
            return Failure(f"key {_quoted(entry)} doesn't exist")
        if verb is Verb.CHECK_INDEX and entry.index != operation.index:
            return Failure(f"failed index check for key {_quoted(entry)}")
        if verb is Verb.CHECK_SESSION and entry.session != operation.session:
            return Failure(f"failed session check for key {_quoted(entry)}")
        has_value = verb in {Verb.GET, Verb.GET_OR_EMPTY}
        self.results.append(entry if has_value else replace(entry, value=None))
        return None

    def _on_tree(self, operation: Operation) -> None:
        below = [name for name in self._items if name.startswith(operation.key)]
        for entry in map(self._entry, sorted(filter(is_visible, below))):
            if operation.verb is Verb.DELETE_TREE:
                self._delete(operation, entry)
            elif entry.value is not None:
                self._guarded[entry.key] = None
                self.results.append(entry)

    def _writes(self, entry: Entry) -> list[vtp.AtomicPart]:
        key, commands, obsolete = entry.key, [], []
        if entry.value is None:
            obsolete.append(key)
        else:
            commands += stored(key, entry.value, entry.expires_at_ms)
        if entry.flags or entry.lock_index or entry.session:
            meta = meta_for(entry, self._now_ms)
            commands += stored(key + META, encode(meta), entry.expires_at_ms)
        else:
            obsolete.append(key + META)
        if entry.session:
            end_ms = entry.held_until_ms and entry.held_until_ms + entry.delay_ms
            commands += stored(key + LOCK, encode(Lock(entry.session, entry.delay_ms)), end_ms)
        elif not entry.is_delayed:
            obsolete.append(key + LOCK)
        # Only what exists, since the user may have a grant for the key alone.
        if names := tuple(filter(self._exists, obsolete)):
            commands.append(vtp.Del(names))
        return commands

    def _guards(self) -> tuple[vtp.Guard, ...]:
        first = self._operations[0]
        if len(self._operations) == 1 and first.verb in UNCONDITIONAL:
            # The old value does not matter, so plain writers of one key never conflict.
            names = [first.key + META]
        else:
            names = [*self._guarded, *map(record_name, self._changed_sessions)]
        for key in self._guarded:
            if self._entries[key].session or self._exists(key + LOCK):
                names.append(key + LOCK)
        items = [self._items[name] for name in names]
        return tuple(
            [
                vtp.RevisionGuard(
                    each.key, each.revision, each.expires_at_ms if each.revision else None
                )
                for each in items
            ]
        )

    _STEPS: Final = {
        Verb.SET: _set,
        Verb.CAS: _set,
        Verb.LOCK: _lock,
        Verb.UNLOCK: _unlock,
        Verb.DELETE: _delete,
        Verb.DELETE_CAS: _delete,
    }


def _quoted(entry: Entry) -> str:
    return encode(entry.key.decode()).decode()
