"""Snapshots, backups and restores of a store: work that takes longer than a call.

Others may read and write between its steps, each of which takes the lock of the store. Only one
iterator over the keyspace can be open, so a second lock is held during all of it, and taken first.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias, TypeVar

from vaylix_storage.directory._builder import KEYSPACE_SECTION
from vaylix_storage.format._snapshot_format import SnapshotMeta
from vaylix_storage.keyspace._keyspace_snapshot import KeyspaceDump
from vaylix_storage.store._arguments import check_backup_path
from vaylix_storage.store._lock import CallLock
from vaylix_storage.store._state import (
    STORE_SECTION,
    marker_of,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from vaylix_storage._vfs import Vfs
    from vaylix_storage.snapshot._snapshot import SnapshotWriter
    from vaylix_storage.store._core import Core


_Begun: TypeAlias = "SnapshotMeta | tuple[SnapshotWriter, bytes, KeyspaceDump]"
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
        return self.exclusively(lambda: self._snapshot(self._begin_snapshot))

    def replace_log(self) -> None:
        """Write a new snapshot that covers whole segments. The caller has the iteration lock."""
        core = self._core

        def begin() -> _Begun:
            now_ms, current = core.write_time(), core.engine.manifest.current
            if current is not None and current.meta.index == core.last_index:
                # Expiry adds no entry, and each index has one snapshot.
                core.append_marker(now_ms)
            # Otherwise one write during the snapshot would keep the whole segment.
            core.change_files(core.engine.log.rotate)
            return self._begin_snapshot()

        self._snapshot(begin)

    def _snapshot(self, begin: Callable[[], _Begun]) -> SnapshotMeta:
        begun = self._lock.run(begin)
        if isinstance(begun, SnapshotMeta):
            return begun
        writer, marker, dump = begun
        try:
            self._write_snapshot(writer, marker, dump)
        except BaseException:
            writer.abandon()
            raise
        return writer.meta

    def _begin_snapshot(self) -> _Begun:
        """Begin a snapshot, or return the last one if that is current."""
        core = self._core
        core.check_usable()
        current = core.engine.manifest.current
        if current is not None and current.meta.index == core.last_index:
            if current.key_id == core.engine.keyring.active_key_id:
                return current.meta
            # Each index has one snapshot; the one under the new key needs another.
            core.append_marker(core.write_time())
        # A snapshot holds all that is in memory.
        core.free_expired()
        meta = SnapshotMeta(core.last_index, 0, core.entry_ms, core.clock.wall())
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
            self._core.engine.apply_retention(None, self._core.clock.wall())

        self._lock.run(lambda: self._core.change_files(commit))

    def backup(self, path: Path) -> None:
        """Write all live keys to a JSON document, and its sidecar."""
        from vaylix_storage.store._backups import write_backup  # noqa: PLC0415 - slow to import

        check_backup_path(path, self._core.engine.directory.path, self._vfs)
        self.exclusively(lambda: write_backup(self._core, self._lock, self._vfs, path))

    def restore(self, path: Path) -> int:
        """Replace all keys by those of a document that are still alive; return how many."""
        from vaylix_storage.store._backups import restore_backup  # noqa: PLC0415 - slow to import

        return restore_backup(self._core, self._lock, self._vfs, path)
