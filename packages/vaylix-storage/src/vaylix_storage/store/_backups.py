"""Logical backups of a store, and their restore. Imported at the first use."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, cast

from vaylix_storage.errors import BackupFormatError
from vaylix_storage.logical_backup import (
    BackupDirectory,
    BackupHeader,
    DocumentWriter,
    SortedIterator,
    backup_chunks,
    restore_batches,
)
from vaylix_storage.logical_backup._revisions import revision_advance, with_revision

if TYPE_CHECKING:
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.store._core import Core
    from vaylix_storage.store._lock import CallLock


_RESTORE_ID_BYTES: Final = 16


def write_backup(core: Core, lock: CallLock, vfs: Vfs, path: Path) -> None:
    """Write all live keys, taking `lock` for each chunk. The caller has the iteration lock."""
    directory = BackupDirectory(path.parent.absolute(), vfs=vfs)
    writer, entries = lock.run(lambda: _begin_backup(core))
    try:
        chunks = backup_chunks(writer, entries)
        directory.write(path.name, writer, iter(lambda: lock.run(lambda: next(chunks, None)), None))
    finally:
        lock.run(entries.close)


def _begin_backup(core: Core) -> tuple[DocumentWriter, SortedIterator]:
    core.check_usable()
    now_ms = core.read_time()
    header = BackupHeader(created_at_ms=now_ms, source_sequence=core.last_index)
    header = with_revision(header, core.keyspace, now_ms)
    writer = DocumentWriter(header, core.engine.directory.identity.node_id)
    core.keyspace.abandon_iteration()
    return writer, SortedIterator(core.keyspace.begin_iteration(), now_ms)


def restore_backup(core: Core, lock: CallLock, vfs: Vfs, path: Path) -> int:
    """Replace all keys by those of a document that are still alive; return how many."""
    directory = BackupDirectory(path.parent.absolute(), vfs=vfs)
    document = directory.read_checked(path.name)

    def replace_all() -> int:
        now_ms = core.write_time()
        for entry in document.entries:
            if entry.kind and entry.is_live(now_ms):
                raise BackupFormatError(
                    f"the key {entry.key!r} is a hash, and a store holds only strings",
                    remedy="restore the dump into a server, or take one without hashes",
                )
        restore_id = os.urandom(_RESTORE_ID_BYTES)
        parts = list(restore_batches(document, now_ms=now_ms, restore_id=restore_id))
        keyspace = core.keyspace
        if advance := revision_advance(document.header, keyspace, now_ms=now_ms, wall_ms=now_ms):
            parts[0].insert(0, advance)
        return cast("int", core.log_and_apply(parts, now_ms)[-1])

    return lock.run(replace_all)
