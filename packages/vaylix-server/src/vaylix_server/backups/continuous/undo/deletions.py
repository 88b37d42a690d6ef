"""Finds deletions that took many batches of the log, such as that of a prefix.

The log does not say which commands belong together. So a deletion is a fall in the number of keys:

1. It begins at a peak of that number, and ends when the number is back there or stops falling.
   Locks and queues create as many keys as they delete, so they prolong no deletion.
2. Keys are counted for each prefix on its own, so new keys elsewhere hide no deletion.
3. Beyond the keys that were asked for, only a quick fall counts. A time that is too early would
   lack the last writes.

This is an estimate for `history` and for warnings. `removed_keys` has the exact result.
"""

from __future__ import annotations

import re
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_server.backups.continuous.recovery.restore import apply_batch, read_batches
from vaylix_server.state.evictions import evicted_keys
from vaylix_server.state.keyspace_payload import decode_payload
from vaylix_storage import BatchKind
from vaylix_storage.errors import StorageError
from vaylix_storage.operations import keys_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.recovery.restore import Restored
    from vaylix_server.state.machine import StateMachine
    from vaylix_storage import Batch


# The longest pause within a deletion. The first allows for a failover, or a loop that sleeps.
OWN_PAUSE_MS: Final = 10_000
WIDER_PAUSE_MS: Final = 2000
_WIDER_KEYS_PER_MS: Final = 0.01
_PARENTS_MAX: Final = 4
# Counting slows a replay down, so one that ends at a time counts only for so long before it.
LOOKBACK_MS: Final = 3_600_000
# A batch that deletes so many times as much as any in a second or more is a new deletion.
_JUMP_FACTOR: Final = 10
_JUMP_AFTER_MS: Final = 1000
# What similar keys share: the text before the first number, or else up to the last separator.
_STEM: Final = re.compile(rb"\D+(?=\d)|.*[/:]|", re.DOTALL)


class Deletion(NamedTuple):
    """The times of its first and latest batch, and by how much the number of keys has fallen."""

    first_ms: int
    last_ms: int
    key_count: int


class _Scope:
    """The latest deletion of keys with one prefix."""

    def __init__(self, prefix: bytes, *, is_own: bool) -> None:
        self.prefix = prefix
        self._pause_ms = OWN_PAUSE_MS if is_own else WIDER_PAUSE_MS
        self._keys_per_ms = 0 if is_own else _WIDER_KEYS_PER_MS
        self.deletion: Deletion | None = None
        self._fall = self._largest_fall = 0

    def add(self, time_ms: int, fall: int) -> None:
        """Take the change of a batch, which is negative for more keys."""
        if self.deletion is not None and not self._continues(self.deletion, time_ms, fall):
            self.deletion, self._fall = None, 0
        self._fall = max(0, self._fall + fall)
        if not self._fall:
            self.deletion = None
        elif self.deletion is None:
            self.deletion, self._largest_fall = Deletion(time_ms, time_ms, self._fall), 0
        elif self._fall > self.deletion.key_count:
            self.deletion = Deletion(self.deletion.first_ms, time_ms, self._fall)
        self._largest_fall = max(self._largest_fall, fall)

    def _continues(self, deletion: Deletion, time_ms: int, fall: int) -> bool:
        age_ms = time_ms - deletion.first_ms
        return (
            0 <= time_ms - deletion.last_ms <= self._pause_ms
            and self._fall >= self._keys_per_ms * age_ms
            and (age_ms < _JUMP_AFTER_MS or fall < _JUMP_FACTOR * self._largest_fall)
        )


class Deletions:
    """Follows a replay for the keys with one prefix, and with wider ones. b"" is always wide."""

    def __init__(
        self, own: bytes, wider: Iterable[bytes] = (), *, until_ms: int | None = None
    ) -> None:
        self._since_ms = 0 if until_ms is None else until_ms - LOOKBACK_MS
        self._scopes = [_Scope(own, is_own=bool(own)), *(_Scope(p, is_own=False) for p in wider)]
        self._shortest = min(scope.prefix for scope in self._scopes)

    @classmethod
    def around(cls, key: bytes) -> Deletions:
        """Follow the keys that are named like this one, and those of its parents."""
        own = _STEM.findall(key)[0] or key
        parents = [own[: found.end()] for found in re.finditer(rb"[/:](?!$)", own)]
        return cls(own, parents[:_PARENTS_MAX])

    def under_way(self) -> list[Deletion | None]:
        """Return the deletion that the last batch was in, for each prefix; the own one first."""
        return [scope.deletion for scope in self._scopes]

    def apply(self, machine: StateMachine, batch: Batch) -> None:
        """Do as `apply_batch`, and count the change in keys, ignoring expiry and eviction."""
        table, time_ms, prefix = machine.keyspace.table, batch.timestamp_ms, self._shortest
        if time_ms < self._since_ms or batch.last_index <= machine.last_applied:
            apply_batch(machine, batch)
            return
        absent: dict[bytes, bool] = {}
        if prefix and prefix in batch.payload and batch.kind == BatchKind.KEYSPACE:
            for command in decode_payload(batch.payload).commands:
                for key in keys_of(command):
                    absent[key] = not table.stamp(key, time_ms)
        count = table.entry_count + table.expired_count
        chosen = [key for key in evicted_keys(batch) if table.stamp(key, time_ms)]
        apply_batch(machine, batch)
        evicted = {key for key in chosen if not table.stamp(key, time_ms)}
        count -= len(evicted)
        changed = {key for key, was in absent.items() if was == bool(table.stamp(key, time_ms))}
        changed -= evicted
        for scope in self._scopes:
            fall = 0 if scope.prefix else count - table.entry_count - table.expired_count
            for key in changed if scope.prefix else ():
                if key.startswith(scope.prefix):
                    fall += -1 if absent[key] else 1
            if fall or scope.deletion is not None:
                scope.add(time_ms, fall)

    def interrupted(self, files: BackupFiles, restored: Restored) -> Deletion | None:
        """Return the own deletion so far if it goes on after the state. Replays into that state."""
        scope, machine = self._scopes[0], restored.machine
        if (so_far := scope.deletion) is None:
            return None
        later = (
            each for each in restored.used.items() if each[0].last_index > machine.last_applied
        )
        # The state itself does not need these files.
        with suppress(StorageError), closing(read_batches(files, later)) as batches:
            for batch in batches:
                self.apply(machine, batch)
                if (found := scope.deletion) != so_far:
                    return so_far if found and found.first_ms == so_far.first_ms else None
        return None
