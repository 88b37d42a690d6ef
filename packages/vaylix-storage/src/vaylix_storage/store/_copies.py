"""Snapshots, backups and restores of a store: work that takes longer than a call.

Others may read and write between its steps, each of which takes the lock of the store. Only one
iterator over the keyspace can be open, so a second lock is held during all of it, and taken first.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, TypeVar, cast

from vaylix_storage.format._snapshot_format import SnapshotMeta
from vaylix_storage.keyspace._keyspace_snapshot import KeyspaceDump
from vaylix_storage.logical_backup import (
    BackupDirectory,
    BackupHeader,
    DocumentWriter,
    SortedIterator,
    backup_chunks,
    restore_batches,
)
from vaylix_storage.logical_backup._revisions import revision_advance, with_revision
from vaylix_storage.store._arguments import check_backup_path
from vaylix_storage.store._lock import CallLock
from vaylix_storage.store._state import (
    KEYSPACE_SECTION,
    STORE_SECTION,
    marker_of,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.snapshot._snapshot import SnapshotWriter
    from vaylix_storage.store._core import Core


_RESTORE_ID_BYTES: Final = 16
_T = TypeVar("_T")


class Copies:
    """Makes snapshots and backups of a store, and restores them."""

    def __init__(self, core: Core, lock: CallLock, vfs: Vfs) -> None:
        self._core = core
        self._lock = lock
        self._vfs = vfs
        self._iteration_lock = CallLock()

    def exclusively(self, work: Callable[[], _T]) -> _T:
        """Call `work` with the iteration lock, and without the other one."""
        # Its owner may be waiting for the other one.
        self._lock.check()
        return self._iteration_lock.run(work)

    def snapshot(self) -> SnapshotMeta:
        """Write a snapshot and apply the retention policy, unless the last one is current."""
        return self.exclusively(self._snapshot)

    def _snapshot(self) -> SnapshotMeta:
        begun = self._lock.run(self._begin_snapshot)
        if isinstance(begun, SnapshotMeta):
            return begun
        writer, marker, dump = begun
        try:
            self._write_snapshot(writer, marker, dump)
        except BaseException:
            writer.abandon()
            raise
        return writer.meta

    def _begin_snapshot(self) -> SnapshotMeta | tuple[SnapshotWriter, bytes, KeyspaceDump]:
        """Begin a snapshot, or return the last one if that is current."""
        core = self._core
        core.check_usable()
        current = core.engine.manifest.current
        if current is not None and current.meta.index == core.last_index:
            if current.key_id == core.engine.keyring.active_key_id:
                return current.meta
            # Each index has one snapshot; the one under the new key needs another.
            core.append_marker(core.write_time())
        meta = SnapshotMeta(core.last_index, 0, core.entry_ms, core.read_clock())
        writer = core.engine.create_snapshot(meta)
        # An open iterator has no owner: this thread has the iteration lock.
        core.keyspace.abandon_iteration()
        return writer, marker_of(core.keyspace), KeyspaceDump(core.keyspace.begin_iteration())

    def _write_snapshot(self, writer: SnapshotWriter, marker: bytes, dump: KeyspaceDump) -> None:
        """Write and commit a snapshot; takes the lock for each step."""
        try:
            writer.begin_section(STORE_SECTION)
            writer.add(marker, 1)
            writer.begin_section(KEYSPACE_SECTION)
            while (chunk := self._lock.run(dump.next_chunk)) is not None:
                writer.add(*chunk)
        finally:
            self._lock.run(dump.close)
        info = writer.finish()

        def commit() -> None:
            self._core.engine.commit_snapshot(info)
            self._core.engine.apply_retention(None, self._core.read_clock())

        self._lock.run(commit)

    def backup(self, path: Path) -> None:
        """Write all live keys to a JSON document, and its sidecar."""
        check_backup_path(path, self._core.engine.directory.path, self._vfs)
        self.exclusively(lambda: self._backup(path))

    def _backup(self, path: Path) -> None:
        directory = BackupDirectory(path.parent.absolute(), vfs=self._vfs)
        writer, entries = self._lock.run(self._begin_backup)
        try:
            directory.write(path.name, writer, self._step_by_step(writer, entries))
        finally:
            self._lock.run(entries.close)

    def _begin_backup(self) -> tuple[DocumentWriter, SortedIterator]:
        core = self._core
        core.check_usable()
        now_ms = core.read_time()
        header = BackupHeader(created_at_ms=now_ms, source_sequence=core.last_index)
        header = with_revision(header, core.keyspace, now_ms)
        writer = DocumentWriter(header, core.engine.directory.identity.node_id)
        core.keyspace.abandon_iteration()
        return writer, SortedIterator(core.keyspace.begin_iteration(), now_ms)

    def restore(self, path: Path) -> int:
        """Replace all keys by those of a document that are still alive; return how many."""
        directory = BackupDirectory(path.parent.absolute(), vfs=self._vfs)
        document = directory.read_checked(path.name)

        def replace_all() -> int:
            now_ms = self._core.write_time()
            restore_id = os.urandom(_RESTORE_ID_BYTES)
            parts = list(restore_batches(document, now_ms=now_ms, restore_id=restore_id))
            keyspace = self._core.keyspace
            if advance := revision_advance(
                document.header, keyspace, now_ms=now_ms, wall_ms=now_ms
            ):
                parts[0].insert(0, advance)
            return cast("int", self._core.log_and_apply(parts, now_ms)[-1])

        return self._lock.run(replace_all)

    def _step_by_step(self, writer: DocumentWriter, entries: SortedIterator) -> Iterator[bytes]:
        """Return the chunks of a backup, taking the lock for each."""
        chunks = backup_chunks(writer, entries)
        while (chunk := self._lock.run(lambda: next(chunks, None))) is not None:
            yield chunk
