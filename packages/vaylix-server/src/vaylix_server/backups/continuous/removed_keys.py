"""The keys that commands have removed during a replay, each with its entry from just before.

Commands are applied in runs. Before a command that may remove keys joins a run, their entries are
copied; those that are absent after the run were removed. A run therefore ends before such a command
if it already names one of these keys. Within a transaction that is impossible, so its parts are
first tried one by one, and rolled back.

A key is forgotten as soon as it exists again. So one that then expires or is renamed stays out.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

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
# A payload without these bytes holds neither command.
_CLEAR: Final = re.compile(
    b"|".join(re.escape(encode_items([each])) for each in (c.Clear(), c.ClearSoleDatabase()))
)


class Removal(NamedTuple):
    """When a key was removed, its entry until then, and whether that belonged to a lock."""

    time_ms: int
    entry: Entry
    is_of_holder: bool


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
        may_matter = batch.kind == BatchKind.KEYSPACE and (
            self._prefix in payload
            or keyspace.is_being_restored
            or _CLEAR.search(payload) is not None
        )
        keyspace.table.changed = self._changed if may_matter else None
        if may_matter and self._may_remove((decoded := decode_payload(payload)).commands):
            self._apply_commands(machine.permitted(decoded))
            machine.advance(batch)
            reclaim_after(machine, batch)
        else:
            apply_batch(machine, batch)
            self._settle({})

    def _may_remove(self, commands: Iterable[c.Command]) -> bool:
        for command in commands:
            kind = type(command)
            if kind in _HARMLESS:
                continue
            if (expires_now := _EXPIRES_NOW.get(kind)) is not None:
                if expires_now(command, self._now_ms):
                    return True
            elif (parts := _parts(command)) is None or self._may_remove(parts):
                return True
        return False

    def _apply_commands(self, commands: Sequence[c.Command]) -> None:
        run: list[c.Command] = []
        named: set[bytes] = set()
        exposed: dict[bytes, Removal] = {}

        def end_run() -> None:
            if run:
                self._keyspace.apply(run, self._now_ms, want_results=False)
                self._settle(exposed)
                for each in (run, named, exposed):
                    each.clear()

        for command in commands:
            # The most frequent command needs no call.
            if type(command) is c.Set and command.options is None:
                run.append(command)
                named.add(command.key)
                continue
            keys = keys_of(command)
            if not self._may_remove((command,)):
                run.append(command)
                named.update(keys)
            elif (parts := _parts(command)) is not None:
                end_run()
                self._apply_transaction(command, parts)
            elif keys:
                if not named.isdisjoint(keys):
                    end_run()
                exposed.update(self._exposed(command))
                run.append(command)
                named.update(keys)
            else:
                end_run()
                self._apply_to_all_keys(command)
        end_run()

    def _apply_to_all_keys(self, command: c.Command) -> None:
        exposed = self._exposed(command)
        self._keyspace.apply((command,), self._now_ms, want_results=False)
        self._settle(exposed)
        if type(command) is c.RestoreCommit:
            # It brings keys that `changed` does not show.
            self._forget(list(self._removed))

    def _apply_transaction(self, command: c.Command, parts: Sequence[c.Command]) -> None:
        keyspace, now_ms, table = self._keyspace, self._now_ms, self._keyspace.table
        # None stands for a key that has existed since its last removal.
        found: dict[bytes, Removal | None] = {}
        table.begin()
        for part in filter(is_write, parts):
            exposed = self._exposed(part) if self._may_remove((part,)) else {}
            apply = OPERATIONS[type(part)].apply
            assert apply is not None, "transactions do not nest"
            apply(keyspace, part, now_ms)
            found.update(exposed)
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

    def _exposed(self, command: c.Command) -> dict[bytes, Removal]:
        """Return what a command would remove of the present entries, at most."""
        keyspace, now_ms, prefix = self._keyspace, self._now_ms, self._prefix
        find, restore = keyspace.table.find, keyspace.restore
        found: Iterable[tuple[bytes, Entry | None]]
        if type(command) is c.Rename or type(command) is c.RenameNx:
            return {}
        if keys := keys_of(command):
            found = [(key, find(key, now_ms)) for key in keys if key.startswith(prefix)]
        else:
            found = entries(keyspace, prefix, now_ms)
            if type(command) is c.RestoreCommit and restore is not None:
                found = (pair for pair in found if not restore.table.stamp(pair[0], now_ms))
        return {
            key: Removal(now_ms, entry, belongs_to_holder(keyspace, key, entry, now_ms, self._lock))
            for key, entry in found
            if entry is not None
        }

    def _lock(self, name: bytes, locked: Entry) -> bytes | None:
        """Return a lock that was removed without a release, which writes the locked key again."""
        removal = self._removed.get(name)
        is_held = removal is not None and removal.entry.revision >= locked.revision
        return removal.entry.value if removal and is_held else None

    def _settle(self, exposed: dict[bytes, Removal]) -> None:
        """Take the result of commands that have run."""
        if exposed:
            self._removed.update(exposed)
            self._forget(exposed)
        if self._removed:
            self._forget(self._removed.keys() & self._changed)
        self._changed.clear()

    def _forget(self, keys: Iterable[bytes]) -> None:
        """Forget those of these removed keys that exist."""
        stamp = self._keyspace.table.stamp
        for key in keys:
            if stamp(key, self._now_ms):
                del self._removed[key]


def _parts(command: c.Command) -> Sequence[c.Command] | None:
    """Return the commands of a transaction; None for a command that holds no others."""
    if type(command) is c.Bounded:
        parts = _parts(command.command)
        return (command.command,) if parts is None else parts
    return command.commands if isinstance(command, (c.Exec, c.ExecEach, c.Atomic)) else None
