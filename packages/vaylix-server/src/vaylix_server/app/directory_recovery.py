"""Opens a data directory, checks it against the settings, and rebuilds the state from it."""

from __future__ import annotations

import fcntl
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from vaylix_node.internal.members.state import STATE_NAME, read_state
from vaylix_server.app.backend_filling import ends_with_placeholder
from vaylix_server.app.backend_marker import (
    adopt_backend,
    has_wal_files,
    reads_cluster_state,
    refuse_unfinished_restore,
    unfinished_restore,
)
from vaylix_server.app.backend_opening import open_backend
from vaylix_server.app.engine_marker import adopt_engine, refuse_other_engine
from vaylix_server.backups.continuous.files import BackupFiles
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.builtin.backup_directory import DirectoryStore
from vaylix_server.builtin.storage_wal import KEY_FILE_NAME
from vaylix_server.cluster.members.secret import with_secret
from vaylix_server.cluster.members.startup import check_startup, directory_errors_translated
from vaylix_server.cluster.node import describe_state
from vaylix_server.errors import SettingsError, StartupError, refusal
from vaylix_server.interfaces import StorageRequest
from vaylix_server.state.recovery import bootstrap, rebuild, replay, restore
from vaylix_server.status.info import StartFacts
from vaylix_server.system.plugin_objects import check_storage
from vaylix_server.write.engine.opening import open_store
from vaylix_storage import RealVfs
from vaylix_storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AsyncExitStack, ExitStack
    from pathlib import Path

    from vaylix_node.internal.members.state import ClusterState, NewNode
    from vaylix_node.internal.system.clock import TimeKeeper
    from vaylix_server.audit.administrator import PasswordOutcome
    from vaylix_server.backups.continuous.names import BackupKey
    from vaylix_server.interfaces import (
        BackupStore,
        DataEngine,
        EngineStore,
        KeySource,
        StorageBackend,
    )
    from vaylix_server.settings import Settings
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_storage.backend import Storage


ENGINE_IN_CLUSTER = (
    "--data-engine is for servers without a cluster: several of them may share one database; "
    "omit the cluster flags and choose another --data-dir, or move the keys and users of the "
    'cluster by "From one server to an engine" in docs/guide/scaling.md'
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovered:
    """An open storage, and the state that was rebuilt from it."""

    storage: Storage
    machine: StateMachine
    start: StartFacts
    # None without `--backup-url`.
    backup_files: BackupFiles | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveredStandalone(Recovered):
    """The result for a standalone server, which has applied its whole log."""

    clock: TimeKeeper
    # None unless the administrator had other credentials than the configured ones.
    password_outcome: PasswordOutcome | None
    engine_store: EngineStore | None


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveredMember(Recovered):
    """The result for a node of a cluster, which has applied the entries known to be committed."""

    cluster_state: NewNode | ClusterState
    # Describes the last entry that the snapshot contains.
    restored_entry: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class DirectoryRecovery:
    """Recovers the data directory of the settings with the chosen plugins."""

    settings: Settings
    backend: StorageBackend
    key_source: KeySource
    # None where this server keeps the keys itself.
    data_engine: DataEngine | None
    engine_key_source: KeySource
    backup_store: BackupStore | None
    metrics: Metrics
    log: EventLog

    def run(
        self, opened: AsyncExitStack, locks: ExitStack, start_clock: Callable[[int], TimeKeeper]
    ) -> RecoveredStandalone | RecoveredMember:
        """Open the storage, and rebuild the state from its snapshot and log.

        `opened` gets a callback that closes the storage, and `locks` the lock of the directory.
        `start_clock` makes the clock of a standalone server from the time of its last entry in ms.
        """
        settings, started = self.settings, time.perf_counter()
        stored = read_membership(settings, self.backend)
        has_state = reads_cluster_state(settings, self.backend)
        is_member = stored is not None or settings.forms_cluster
        # First, so that a bad URL or an incomplete plugin is refused before any file is touched.
        engine, key_source = self.data_engine, self.engine_key_source
        store = None if engine is None else open_store(engine, settings, key_source, self.log)
        backups, key = self.backup_store, read_backup_key(settings)
        if isinstance(backups, DirectoryStore):
            backups.remember_mount(settings.data_dir / "backup-mount")
        files = None if backups is None or key is None else BackupFiles(backups, key)
        # Other nodes rely on what this one has written.
        effective = replace(settings, wal_sync="sync") if is_member else settings
        storage = open_backend(
            self.backend,
            StorageRequest(
                directory=settings.data_dir,
                settings=effective,
                key_source=self.key_source,
                keeps_history=is_member,
            ),
            locks,
        )
        _share_key_file(settings.key_file or settings.data_dir / KEY_FILE_NAME, locks)
        is_foreign = stored is not None and stored.directory_id != storage.node_id
        if is_foreign and not has_wal_files(settings.data_dir):
            # A plugin's storage can be emptied apart from the directory, which makes a new node.
            self.log.warning(
                "server.startup",
                f"the cluster state in {settings.data_dir} is ignored: it belongs to another "
                f"storage than the one that --storage-backend {self.backend.name} has opened",
            )
            stored, is_member = None, settings.forms_cluster
        check_storage(storage, self.backend, self.log, is_member=is_member)
        opened.callback(storage.abandon)
        self._check_backup_use(storage, files)
        if self.backend.is_durable or settings.backup_dir is not None:
            _make_backup_directory(settings.backup_directory)
        if is_member:
            return self._recover_member(stored, storage, files, started)
        # Beside an unread cluster state, a marker would make the next start a member again.
        if has_state or not (self.backend.is_durable and (settings.data_dir / STATE_NAME).exists()):
            adopt_backend(settings.data_dir, self.backend, storage.node_id, self.log)
        try:
            machine = rebuild(storage)
            self._adopt_engine(store)
            current = storage.snapshots.current
            snapshot_index = 0 if current is None else current.index
            self.metrics.entries_replayed = machine.last_applied - snapshot_index
            clock = start_clock(machine.last_timestamp_ms)
            password_outcome = bootstrap(settings, storage, machine, clock)
        except (StorageError, OSError) as error:
            raise refusal(error) from error
        return RecoveredStandalone(
            storage=storage,
            machine=machine,
            start=self._start_facts(started),
            backup_files=files,
            clock=clock,
            password_outcome=password_outcome,
            engine_store=store,
        )

    def _check_backup_use(self, storage: Storage, files: BackupFiles | None) -> None:
        """Refuse a storage that cannot be backed up as asked, or that is partly restored."""
        name = self.backend.name
        if storage.group_log is None or storage.group_snapshots is None:
            if files is not None:
                raise unfit_for_backup(name)
        elif name != "wal" and ends_with_placeholder(storage):
            raise unfinished_restore(self.settings.data_dir, name)

    def _recover_member(
        self,
        stored: ClusterState | None,
        storage: Storage,
        files: BackupFiles | None,
        started: float,
    ) -> RecoveredMember:
        own = check_startup(stored, self.settings, storage)
        assert storage.group_log is not None
        try:
            # For the cluster state, also if the backend keeps its data elsewhere.
            if not self.settings.data_dir.exists():
                RealVfs().make_directory(self.settings.data_dir)
            adopt_backend(self.settings.data_dir, self.backend, storage.node_id, self.log)
            machine = restore(storage)
            restored_entry = machine.restored_entry or describe_state(machine)
            # Before clients come: the snapshot may have old passwords and rights.
            replay(storage, machine, storage.group_log.hard_state.commit)
            self._adopt_engine(None)
            if stored is not None:
                own = with_secret(stored, machine, storage)
        except (StorageError, OSError) as error:
            raise refusal(error) from error
        return RecoveredMember(
            storage=storage,
            machine=machine,
            start=self._start_facts(started),
            backup_files=files,
            cluster_state=own,
            restored_entry=restored_entry,
        )

    def _start_facts(self, started: float) -> StartFacts:
        recovery_ms = round((time.perf_counter() - started) * 1000)
        return StartFacts(recovery_ms=recovery_ms, is_durable=self.backend.is_durable)

    def _adopt_engine(self, store: EngineStore | None) -> None:
        if self.backend.is_durable and self.settings.data_dir.exists():
            refuse_other_engine(self.settings, store)
            adopt_engine(self.settings.data_dir, self.settings.data_engine)


@directory_errors_translated()
def read_membership(settings: Settings, backend: StorageBackend) -> ClusterState | None:
    """Return the cluster state that a start uses, if any; raises `ServerError`, OSError."""
    refuse_unfinished_restore(settings.data_dir, backend)
    has_state = reads_cluster_state(settings, backend)
    stored = read_state(settings.data_dir, RealVfs()) if has_state else None
    if stored is not None and settings.data_engine is not None:
        raise SettingsError(ENGINE_IN_CLUSTER)
    return stored


def unfit_for_backup(backend_name: str) -> SettingsError:
    """Return the error for a backend that cannot feed the continuous backup."""
    return SettingsError(
        f"--backup-url cannot be used with --storage-backend {backend_name}; "
        "choose `wal`, or another backend that supports clusters"
    )


def read_backup_key(settings: Settings) -> BackupKey | None:
    """Return the key of the continuous backup, if there is one; raises `StartupError`."""
    try:
        return None if settings.backup_key_file is None else read_key(settings.backup_key_file)
    except StorageError as error:
        raise refusal(error) from error


def _share_key_file(path: Path, locks: ExitStack) -> None:
    """Keep `keys rewrap` of a copy from replacing the key, where the file can be locked."""
    with suppress(OSError):
        if path.is_file():
            file = locks.enter_context(path.open("rb"))
            fcntl.flock(file.fileno(), fcntl.LOCK_SH | fcntl.LOCK_NB)


def _make_backup_directory(path: Path) -> None:
    """Make the directory if it is missing; raises `StartupError` when no file can be made in it."""
    try:
        RealVfs().make_directory(path)
        with tempfile.TemporaryFile(dir=path):
            pass
    except OSError as error:
        raise StartupError(
            "SRV-004",
            "Filesystem I/O Failure",
            f"backups cannot be written: {error}",
            "let the user of the server write there, or choose another --backup-dir",
        ) from error
