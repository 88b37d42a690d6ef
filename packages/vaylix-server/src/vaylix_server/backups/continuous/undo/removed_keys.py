"""The keys that commands have removed during a replay, each with its entry from just before.

Commands are applied in runs. Before a command that may remove keys joins a run, their entries are
copied; those that are absent after the run were removed. A run therefore ends before such a command
if it already names one of these keys, and before a command that names one of them again. A
transaction that names such a key twice cannot be split, so its parts are first tried one by one,
and rolled back.

The value of a key is forgotten as soon as the key exists again. So one that then expires or is
renamed stays out. An eviction is no mistake to undo, and counts like an expiry.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from vaylix_protocol.consul_keys import META
from vaylix_server.backups.continuous.recovery.restore import apply_batch, reclaim_after
from vaylix_server.backups.continuous.undo.exported_keys import belongs_to_holder, entries
from vaylix_server.backups.continuous.undo.removals import KeyRemovals
from vaylix_server.state.evictions import is_eviction
from vaylix_server.state.keyspace_payload import decode_payload, encode_items
from vaylix_storage import AtomicResult, BatchKind, CommandFailure, Entry, Keyspace
from vaylix_storage import commands as c
from vaylix_storage.operations import OPERATIONS, is_write, keys_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from vaylix_server.backups.continuous.undo.removals import Removal
    from vaylix_server.state.machine import StateMachine
    from vaylix_storage import Batch


# These remove no key. Any other command is examined, so a new one cannot be missed.
_HARMLESS: Final = frozenset(
    {c.SetNx, c.MSet, c.Incr, c.Decr, c.Append, c.SetRange, c.Persist, c.MapSet, c.MapAdd}
    | {c.RestoreBegin, c.RestoreChunk, c.RestoreTypedChunk, c.AdvanceRevisions}
    | {kind for kind, record in OPERATIONS.items() if record.writes is False}
)
# These do so only with an expiry that has passed.
_EXPIRES_NOW: Final[dict[type, Callable[[Any, int], bool]]] = {
    c.Set: lambda command, _: command.options is not None and command.options.ttl_ms == 0,
    c.Add: lambda command, _: command.ttl_ms == 0,
    c.Expire: lambda command, _: command.ttl_ms == 0,
    c.ExpireAt: lambda command, now_ms: command.expires_at_ms <= now_ms,
    c.SetTyped: lambda command, now_ms: 0 < (command.expires_at_ms or 0) <= now_ms,
}
_TRANSACTIONS: Final = frozenset({c.Exec, c.ExecEach, c.Atomic})
# The bytes with which the commands on all keys begin. A search for one first byte is much faster.
_CLEAR: Final = re.compile(
    b"|".join(re.escape(encode_items([each])) for each in (c.Clear(), c.ClearSoleDatabase()))
)
_COMMIT: Final = re.compile(re.escape(encode_items([c.RestoreCommit(b"", 0)])[:2]))
_FORGOTTEN: Final = Entry(b"", 1, 0)


class RemovedKeys:
    """Follows a replay from `since_ms` on, for the keys with a prefix."""

    def __init__(self, prefix: bytes, since_ms: int) -> None:
        self._prefix, self._since_ms = prefix, since_ms
        self._keyspace, self._now_ms = Keyspace(), 0
        self._removed = KeyRemovals()
        # The first removal of each key that was written again, without its value.
        self._rewritten = KeyRemovals()
        # The removals of a command whose outcome is not known yet. A new table for each is slow.
        self._pending = KeyRemovals()
        self._changed: list[bytes] = []

    def of(self, machine: StateMachine) -> Iterator[tuple[bytes, Removal]]:
        """Yield the keys that the replay into this machine has left absent, oldest removal first.

        The metadata of the HTTP port comes last, as in `entries`.
        """
        for is_meta in (False, True) if machine.keyspace is self._keyspace else ():
            for key in self._removed:
                if key.endswith(META) == is_meta:
                    yield key, self._removed[key]

    def existing_again(self, machine: StateMachine, time_ms: int) -> Iterator[tuple[bytes, int]]:
        """Yield the removed keys that are alive at a time, each with its first removal's time."""
        for key in self._rewritten if machine.keyspace is self._keyspace else ():
            if self._keyspace.table.stamp(key, time_ms):
                yield key, self._rewritten[key][0]

    def apply(self, machine: StateMachine, batch: Batch) -> None:
        """Do as `apply_batch`, and note the removals."""
        keyspace, payload, now_ms = machine.keyspace, batch.payload, batch.timestamp_ms
        if now_ms < self._since_ms or batch.last_index <= machine.last_applied:
            apply_batch(machine, batch)
            return
        if keyspace is not self._keyspace:
            # After a damaged file, the replay begins again.
            self._keyspace, self._removed, self._rewritten = keyspace, KeyRemovals(), KeyRemovals()
        self._now_ms = now_ms
        if batch.kind != BatchKind.KEYSPACE or not (
            self._prefix in payload or _CLEAR.search(payload) or _COMMIT.search(payload)
        ):
            keyspace.table.changed = None
            apply_batch(machine, batch)
            return
        keyspace.table.changed = self._changed
        commands = machine.permitted(decode_payload(payload))
        start, exposed = self._apply_all_but_last_run(commands)
        if start:
            keyspace.apply(commands[start:], now_ms, want_results=False)
            machine.advance(batch)
            reclaim_after(machine, batch)
        else:
            apply_batch(machine, batch)
        self._settle(exposed)

    def _apply_all_but_last_run(
        self, commands: Sequence[c.Command]
    ) -> tuple[int, dict[bytes, Removal]]:
        """Return where the last run starts, and what it may remove."""
        start = 0
        named: set[bytes] = set()
        exposed: dict[bytes, Removal] = {}
        for position, command in enumerate(commands):
            # The most frequent command needs no call.
            if type(command) is c.Set and command.options is None and command.key not in exposed:
                named.add(command.key)
                continue
            keys = command.keys if type(command) is c.Del else self._keys_at_risk(command)
            own = command.keys if type(command) is c.Del else keys_of(command)
            if keys is None or not (named.isdisjoint(keys) and exposed.keys().isdisjoint(own)):
                self._keyspace.apply(commands[start:position], self._now_ms, want_results=False)
                self._settle(exposed)
                start, named, exposed = position, set(), {}
            if keys is None:
                self._apply_alone(command)
                start += 1
                continue
            if keys:
                exposed.update(self._exposed(keys))
            named.update(own)
        return start, exposed

    def _keys_at_risk(self, command: Any) -> Sequence[bytes] | None:  # noqa: ANN401 - by its type
        """Return the keys that a command may remove; None if it must be applied alone."""
        kind = type(command)
        if kind in _HARMLESS:
            return ()
        if (expires_now := _EXPIRES_NOW.get(kind)) is not None:
            return (command.key,) if expires_now(command, self._now_ms) else ()
        if kind is c.Bounded:
            return () if is_eviction(command) else self._keys_at_risk(command.command)
        if kind not in _TRANSACTIONS:
            return None if kind in {c.Rename, c.RenameNx} else keys_of(command) or None
        at_risk: list[bytes] = []
        # The keys of the first `known` parts. Most transactions remove nothing, and need none.
        earlier: set[bytes] = set()
        known = 0
        for position, part in enumerate(command.commands):
            if (keys := self._keys_at_risk(part)) is None:
                return None
            if keys and position:
                earlier.update(*map(keys_of, command.commands[known:position]))
                known = position
                if not earlier.isdisjoint(keys):
                    return None
            at_risk += keys
        return at_risk

    def _apply_alone(self, command: c.Command) -> None:
        keyspace, now_ms, pending = self._keyspace, self._now_ms, self._pending
        inner = command.command if type(command) is c.Bounded else command
        written: Iterable[bytes] = ()
        if isinstance(inner, c.Exec | c.ExecEach | c.Atomic):
            written = self._try_parts(inner.commands)
        elif isinstance(command, c.Clear | c.ClearSoleDatabase):
            self._move_cleared(command)
        else:
            for key, removal in self._exposed_by(inner):
                pending[key] = removal
        (result,) = keyspace.apply((command,), now_ms, want_results=True)
        has_run = not isinstance(result, CommandFailure) and (
            not isinstance(result, AtomicResult) or (result.succeeded and not result.is_repeat)
        )
        for key in self._removed.among(written) if has_run else ():
            self._forget(key)
        for key in pending:
            removal = pending.pop(key)
            if has_run and not keyspace.table.stamp(key, now_ms):
                self._removed[key] = removal
        if type(inner) is c.RestoreCommit:
            # It brings keys that `changed` does not show.
            self._forget_existing(self._removed)
        self._settle({})

    def _try_parts(self, parts: Sequence[c.Command]) -> list[bytes]:
        """Note the removals of a transaction as pending; return the keys that it would write.

        The pending keys are in the order in which the transaction first changes them.
        """
        table, written = self._keyspace.table, []
        # Pending only for their position: no part has removed them since their last write.
        placeholders: set[bytes] = set()
        table.begin()
        for part in filter(is_write, parts):
            for key, removal in self._exposed_by(part):
                self._pending[key] = removal
                placeholders.discard(key)
            self._try(part)
            existing = [key for key in keys_of(part) if table.stamp(key, self._now_ms)]
            for key in existing:
                self._pending[key] = 0, _FORGOTTEN, False
            placeholders.update(existing)
            written += existing
        table.roll_back()
        for key in placeholders:
            self._pending.pop(key)
        return written

    def _try(self, command: c.Command) -> None:
        apply = OPERATIONS[type(command)].apply
        assert apply is not None, "transactions do not nest"
        apply(self._keyspace, command, self._now_ms)

    def _move_cleared(self, command: c.Clear | c.ClearSoleDatabase) -> None:
        """Take the keys out of the state one by one, since a copy would double the memory."""
        table = self._keyspace.table
        table.begin()
        self._try(command)
        will_clear = table.entry_count == 0
        table.roll_back()
        table.changed = None
        for key, (time_ms, entry, is_held) in self._exposed_by(command) if will_clear else ():
            self._removed[key] = time_ms, entry, is_held
            # `belongs_to_holder` needs the locks and sessions for the keys that follow.
            if not is_held:
                table.drop(key)
        table.changed = self._changed

    def _exposed_by(self, command: c.Command) -> Iterator[tuple[bytes, Removal]]:
        """Yield what a command that holds no others would remove, at most."""
        restore, now_ms = self._keyspace.restore, self._now_ms
        keys: Iterable[bytes] | None = self._keys_at_risk(command)
        if keys is None and not keys_of(command):
            keys = (key for key, _ in entries(self._keyspace, self._prefix, now_ms))
            if type(command) is c.RestoreCommit and restore is not None:
                keys = (key for key in keys if not restore.table.stamp(key, now_ms))
        return self._exposed(keys or ())

    def _exposed(self, keys: Iterable[bytes]) -> Iterator[tuple[bytes, Removal]]:
        keyspace, now_ms = self._keyspace, self._now_ms
        for key in keys:
            if key.startswith(self._prefix) and (entry := keyspace.table.find(key, now_ms)):
                is_held = belongs_to_holder(keyspace, key, entry, now_ms, self._lock)
                yield key, (now_ms, entry, is_held)

    def _lock(self, name: bytes, locked: Entry) -> bytes | None:
        """Return a lock that was removed without a release, which writes the locked key again."""
        if name not in self._removed:
            return None
        _, lock, _ = self._removed[name]
        return lock.value if lock.revision >= locked.revision else None

    def _settle(self, exposed: dict[bytes, Removal]) -> None:
        """Take the result of commands that have run."""
        self._forget_existing(self._removed.among(self._changed))
        self._changed.clear()
        for key, removal in exposed.items():
            if not self._keyspace.table.stamp(key, self._now_ms):
                self._removed[key] = removal

    def _forget_existing(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if self._keyspace.table.stamp(key, self._now_ms):
                self._forget(key)

    def _forget(self, key: bytes) -> None:
        time_ms, _, is_held = self._removed.pop(key)
        if not is_held and key not in self._rewritten:
            self._rewritten[key] = time_ms, _FORGOTTEN, False
