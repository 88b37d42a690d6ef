"""The keys that commands have removed during a replay, each with its entry from just before.

Commands are applied in runs. Before a command that may remove keys joins a run, their entries are
copied; those that are absent after the run were removed. A run therefore ends before such a command
if it already names one of these keys. A transaction that names such a key twice cannot be split, so
its parts are first tried one by one, and rolled back.

A key is forgotten as soon as it exists again. So one that then expires or is renamed stays out.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from vaylix_protocol.consul_keys import META
from vaylix_server.backups.continuous.exported_keys import belongs_to_holder, entries
from vaylix_server.backups.continuous.restore import apply_batch, reclaim_after
from vaylix_server.state.keyspace_payload import decode_payload, encode_items
from vaylix_storage import AtomicResult, BatchKind, CommandFailure, Keyspace
from vaylix_storage import commands as c
from vaylix_storage.operations import OPERATIONS, is_write, keys_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from vaylix_server.state.machine import StateMachine
    from vaylix_storage import Batch, Entry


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
# When a key was removed, its entry until then, and whether that belonged to a lock.
Removal: TypeAlias = "tuple[int, Entry, bool]"


class RemovedKeys:
    """Follows a replay from `since_ms` on, for the keys with a prefix."""

    def __init__(self, prefix: bytes, since_ms: int) -> None:
        self._prefix, self._since_ms = prefix, since_ms
        self._keyspace, self._now_ms = Keyspace(), 0
        self._removed: dict[bytes, Removal] = {}
        self._changed: list[bytes] = []

    def of(self, machine: StateMachine) -> list[tuple[bytes, Removal]]:
        """Return the keys that the replay into this machine has left absent, as `entries` does."""
        found = self._removed.items() if machine.keyspace is self._keyspace else ()
        return sorted(found, key=lambda pair: pair[0].endswith(META))

    def apply(self, machine: StateMachine, batch: Batch) -> None:
        """Do as `apply_batch`, and note the removals."""
        keyspace, payload, now_ms = machine.keyspace, batch.payload, batch.timestamp_ms
        if now_ms < self._since_ms or batch.last_index <= machine.last_applied:
            apply_batch(machine, batch)
            return
        if keyspace is not self._keyspace:
            # After a damaged file, the replay begins again.
            self._keyspace, self._removed = keyspace, {}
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
            if type(command) is c.Set and command.options is None:
                named.add(command.key)
                continue
            keys = command.keys if type(command) is c.Del else self._keys_at_risk(command)
            if keys is None or not named.isdisjoint(keys):
                self._keyspace.apply(commands[start:position], self._now_ms, want_results=False)
                self._settle(exposed)
                start, named, exposed = position, set(), {}
            if keys is None:
                self._apply_alone(command)
                start += 1
                continue
            if keys:
                self._expose(keys, exposed)
            named.update(keys if type(command) is c.Del else keys_of(command))
        return start, exposed

    def _keys_at_risk(self, command: Any) -> Sequence[bytes] | None:  # noqa: ANN401 - by its type
        """Return the keys that a command may remove; None if it must be applied alone."""
        kind = type(command)
        if kind in _HARMLESS:
            return ()
        if (expires_now := _EXPIRES_NOW.get(kind)) is not None:
            return (command.key,) if expires_now(command, self._now_ms) else ()
        if kind is c.Bounded:
            return self._keys_at_risk(command.command)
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
        keyspace, now_ms, table = self._keyspace, self._now_ms, self._keyspace.table
        inner = command.command if type(command) is c.Bounded else command
        if not isinstance(inner, c.Exec | c.ExecEach | c.Atomic):
            exposed = self._exposed_by(inner)
            keyspace.apply((command,), now_ms, want_results=False)
            if type(inner) is c.RestoreCommit:
                # It brings keys that `changed` does not show.
                self._changed += self._removed
            self._settle(exposed)
            return
        # None stands for a key that has existed since its last removal.
        found: dict[bytes, Removal | None] = {}
        table.begin()
        for part in filter(is_write, inner.commands):
            found.update(self._exposed_by(part))
            apply = OPERATIONS[type(part)].apply
            assert apply is not None, "transactions do not nest"
            apply(keyspace, part, now_ms)
            found.update((key, None) for key in keys_of(part) if table.stamp(key, now_ms))
        table.roll_back()
        (result,) = keyspace.apply((command,), now_ms, want_results=True)
        has_run = not isinstance(result, CommandFailure) and (
            not isinstance(result, AtomicResult) or (result.succeeded and not result.is_repeat)
        )
        for key, removal in found.items() if has_run else ():
            self._removed.pop(key, None)
            if removal is not None:
                self._removed[key] = removal
        self._settle({})

    def _exposed_by(self, command: c.Command) -> dict[bytes, Removal]:
        """Return what a command that holds no others would remove, at most."""
        keys, restore, now_ms = self._keys_at_risk(command), self._keyspace.restore, self._now_ms
        if keys is None and not keys_of(command):
            keys = [key for key, _ in entries(self._keyspace, self._prefix, now_ms)]
            if type(command) is c.RestoreCommit and restore is not None:
                keys = [key for key in keys if not restore.table.stamp(key, now_ms)]
        exposed: dict[bytes, Removal] = {}
        self._expose(keys or (), exposed)
        return exposed

    def _expose(self, keys: Iterable[bytes], exposed: dict[bytes, Removal]) -> None:
        keyspace, now_ms = self._keyspace, self._now_ms
        for key in keys:
            if key.startswith(self._prefix) and (entry := keyspace.table.find(key, now_ms)):
                is_of_holder = belongs_to_holder(keyspace, key, entry, now_ms, self._lock)
                exposed[key] = now_ms, entry, is_of_holder

    def _lock(self, name: bytes, locked: Entry) -> bytes | None:
        """Return a lock that was removed without a release, which writes the locked key again."""
        removal = self._removed.get(name)
        return removal[1].value if removal and removal[1].revision >= locked.revision else None

    def _settle(self, exposed: dict[bytes, Removal]) -> None:
        """Take the result of commands that have run: forget the keys that exist."""
        removed, changed = self._removed, self._changed
        removed.update(exposed)
        changed += exposed
        for key in removed.keys() & changed:
            if self._keyspace.table.stamp(key, self._now_ms):
                del removed[key]
        changed.clear()
