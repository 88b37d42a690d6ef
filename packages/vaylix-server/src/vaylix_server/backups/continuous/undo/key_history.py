"""The changes of one key in a backup.

The log holds commands, whose effects depend on other keys and on grants. So the whole state is
replayed, and the key is compared after each batch.
"""

from __future__ import annotations

import itertools
from enum import StrEnum
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_server.backups.continuous.files import DamagedFileError
from vaylix_server.backups.continuous.names import is_cluster
from vaylix_server.backups.continuous.recovery.planning import refuse_fork
from vaylix_server.backups.continuous.recovery.restore import (
    apply_batch,
    needed_files,
    open_route,
)
from vaylix_server.backups.continuous.suspects import avoid_suspects, find_suspects
from vaylix_server.backups.continuous.undo.deletions import Deletion, Deletions
from vaylix_server.state.evictions import evicted_keys
from vaylix_storage.offline.progress import progress_counter

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from vaylix_server.backups.continuous.catalog import Database, Route
    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.names import FileName
    from vaylix_server.backups.continuous.recovery.request import Request
    from vaylix_storage import Entry
    from vaylix_storage.offline.progress import Progress


# The state before a smaller deletion is of no use if it lacks the last write of the key.
_MANY_KEYS: Final = 10
# An older deletion may be a cleanup job that runs beside the mistake.
BRIEF_MS: Final = 60_000


class Kind(StrEnum):
    """What has happened. The first two are states: at the first snapshot, and after a gap."""

    PRESENT = "present"
    ABSENT = "absent"
    WRITTEN = "written"
    EXPIRY_CHANGED = "expiry-changed"
    DELETED = "deleted"
    CLEARED = "cleared"
    EXPIRED = "expired"
    EVICTED = "evicted"


class KeyChange(NamedTuple):
    """An event at a time of the log, and the entry of the key after it."""

    time_ms: int
    kind: Kind
    entry: Entry | None
    # The deletion of many keys that has removed the key, if that began in an earlier batch.
    deletion: Deletion | None = None


class KeyHistory:
    """Follows a key through a database, once. `damage` then has the files that were unusable."""

    def __init__(self, files: BackupFiles, key: bytes, progress: Progress) -> None:
        self._files, self._key, self._progress = files, key, progress
        self._entry: Entry | None = None
        self._deletions = Deletions.around(key)
        self._written_ms = -1
        # The last entry that was compared, and the same for the previous chain of a single server.
        self._index = self._previous_index = -1
        self.damage: list[str] = []

    def changes(self, database: Database, request: Request) -> Iterator[KeyChange]:
        """Yield the changes, the oldest first; raises StorageError and UnmetError."""
        # A single server can go back at a start, so each of its chains is a history of its own.
        parts = [database] if is_cluster(database.name) else map(database.only, database.chains)
        suspects = find_suspects(self._files, database)
        for part in parts:
            usable, self._previous_index, self._index = part, self._index, -1
            while (route := self._next_route(usable)) is not None:
                refuse_fork(database, route.base.chain, request)
                if (legs := avoid_suspects(route, usable, suspects, route.base.time_ms)) is None:
                    self.damage.append(f"{self._files.key.path(route.base)}: its node had diverged")
                    usable = usable.without(route.base)
                    continue
                try:
                    yield from self._replay(needed_files(usable, *legs))
                except DamagedFileError as error:
                    self.damage.append(f"{error.path}: {error.reason}")
                    usable = usable.without(error.file)
            ends = [chain.last_piece for chain in part.chains.values()]
            if any(end.last_index > self._index for end in ends):
                self.damage.append(f"{part.name}: the last entries of a chain cannot be reached")
            elif ends:
                yield from self._expiry(max(end.time_ms for end in ends))

    def _next_route(self, database: Database) -> Route | None:
        """Prefer the smallest gap, then the furthest end, then the least to replay."""
        routes = (route for chain in database.chains.values() for route in chain.routes())
        return min(
            (route for route in routes if route.last.last_index > self._index),
            key=lambda route: (
                max(route.base.last_index, self._index),
                -route.last.last_index,
                -route.base.last_index,
                route.base.time_ms,
            ),
            default=None,
        )

    def _replay(self, needed: Mapping[FileName, int]) -> Iterator[KeyChange]:
        base = next(iter(needed))
        on_read = progress_counter(self._progress, "reading the backup", sum(needed.values()))
        machine, batches = open_route(self._files, needed, on_read)
        table = machine.keyspace.table
        later = (batch for batch in batches if batch.last_index > base.last_index)
        first = list(itertools.islice(later, 1))
        if base.last_index > self._index:
            # A base is named after it was written, and entries may have followed meanwhile.
            time_ms = min([base.time_ms, *(batch.timestamp_ms for batch in first)])
            is_gapless = self._index < 0 and base.last_index == self._previous_index
            if is_gapless:
                yield from self._expiry(time_ms)
            entry = table.find(self._key, time_ms)
            if not is_gapless or entry != self._entry:
                yield KeyChange(time_ms, Kind.ABSENT if entry is None else Kind.PRESENT, entry)
            self._index, self._entry = base.last_index, entry
        for batch in itertools.chain(first, later):
            if batch.last_index <= self._index:
                apply_batch(machine, batch)
                continue
            generation, time_ms = table.generation, batch.timestamp_ms
            self._deletions.apply(machine, batch)
            self._index, is_cleared = batch.last_index, table.generation != generation
            yield from self._expiry(time_ms)
            # Only a command that names the key, or one on all keys, can change it.
            if is_cleared or self._key in batch.payload:
                before, self._entry = self._entry, table.find(self._key, time_ms)
                if self._entry != before:
                    kind = _kind(before, self._entry, is_cleared=is_cleared)
                    if kind == Kind.DELETED and self._key in evicted_keys(batch):
                        kind = Kind.EVICTED
                    deletion = self._deletion(time_ms) if kind == Kind.DELETED else None
                    yield KeyChange(time_ms, kind, self._entry, deletion)
                    self._written_ms = time_ms

    def _deletion(self, time_ms: int) -> Deletion | None:
        """Return the earliest deletion under way that the key, which is gone now, belongs to."""
        own, *wider = self._deletions.under_way()
        written_ms, brief_ms = self._written_ms, time_ms - BRIEF_MS
        found = [each for each in wider if each and each.first_ms > max(written_ms, brief_ms)]
        if own and (
            own.first_ms > written_ms or (own.first_ms > brief_ms and own.key_count >= _MANY_KEYS)
        ):
            found.append(own)
        return min((each for each in found if each.first_ms < time_ms), default=None)

    def _expiry(self, time_ms: int) -> Iterator[KeyChange]:
        if self._entry is not None and 0 < self._entry.expires_at_ms <= time_ms:
            yield KeyChange(self._entry.expires_at_ms, Kind.EXPIRED, None)
            self._entry = None


def _kind(before: Entry | None, after: Entry | None, *, is_cleared: bool) -> Kind:
    if after is None:
        return Kind.CLEARED if is_cleared else Kind.DELETED
    if before is None or before.expires_at_ms == after.expires_at_ms:
        return Kind.WRITTEN
    is_same = (before.value, before.revision) == (after.value, after.revision)
    return Kind.EXPIRY_CHANGED if is_same else Kind.WRITTEN
