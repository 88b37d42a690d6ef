"""Finds the parts of a command that the memory limit and a full quota must refuse."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_storage import commands as log
from vaylix_storage.internal import decode_once_record
from vaylix_storage.operations import OPERATIONS, keys_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from vaylix_storage import Keyspace

RENAMES: Final = (log.Rename, log.RenameNx)


def growing_parts(command: log.Command, keyspace: Keyspace) -> Iterator[log.Command]:
    """Yield the parts of a command that may add or move data."""
    if isinstance(command, log.Atomic):
        yield from _parts_of_atomic(command, keyspace)
    elif isinstance(command, log.ExecEach):
        for each in command.commands:
            yield from growing_parts(each, keyspace)
    elif OPERATIONS[type(command)].grows or type(command) in RENAMES:
        yield command


def stored_sizes(write: log.Command, keyspace: Keyspace) -> Iterable[tuple[bytes, int]]:
    """Return the keys that get a value, each with the least size that it has afterwards."""
    if isinstance(write, RENAMES):
        return [(write.destination, keyspace.table.value_bytes(write.source, 0))]
    if isinstance(write, log.SetRange):
        return [(write.key, write.offset + len(write.value))] if write.value else []
    if isinstance(write, log.MapSet):
        return [(write.key, sum(len(name) + len(value) for name, value in write.pairs))]
    values = OPERATIONS[type(write)].operands.values(write)
    return zip(keys_of(write), map(len, values), strict=False)


def _parts_of_atomic(command: log.Atomic, keyspace: Keyspace) -> Iterator[log.Command]:
    if command.once is not None:
        if _is_completed(command.once, keyspace):
            return
        yield log.Set(command.once.key, b"")
    # A guarded write replaces the entry that it is compared with, unless that is moved or deleted.
    revisions = {g.key: g.revision for g in command.guards if type(g) is log.RevisionGuard}
    for part in command.commands:
        if isinstance(part, log.Rename | log.RenameNx | log.Del):
            revisions.update(dict.fromkeys(keys_of(part), 0))
    for part in command.commands:
        fits = isinstance(part, log.Set | log.SetTyped) and _fits_in_place(
            part, revisions.pop(part.key, 0), keyspace
        )
        if not fits:
            yield from growing_parts(part, keyspace)


def _is_completed(once: log.Once, keyspace: Keyspace) -> bool:
    """Return whether a once key records a success, so that a request with it stores nothing.

    A record that has expired and is not freed yet admits one more write.
    """
    entry = keyspace.table.find(once.key, 0)
    record = None if entry is None else decode_once_record(entry.value)
    return record is not None and record.succeeded


def _fits_in_place(write: log.Set | log.SetTyped, revision: int, keyspace: Keyspace) -> bool:
    """Return whether a write that is guarded by this revision of its key needs no more room."""
    entry = keyspace.table.find(write.key, 0)
    if entry is None or not 0 < revision <= entry.revision:
        return False
    if revision < entry.revision:
        # The guard fails, and the sender tries again.
        return True
    if isinstance(write, log.SetTyped):
        # A script may remove fields of a hash. Its HSET is refused like a direct one.
        return len(write.value) < len(entry.value)
    return len(write.value) <= len(entry.value)
