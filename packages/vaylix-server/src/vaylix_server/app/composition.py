"""Composition: opens the storage, rebuilds the state, and wires what all sessions share."""

from __future__ import annotations

import asyncio
import secrets
import tempfile
import time
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from vaylix_protocol import Compression, ConnectionSettings
from vaylix_server.access.authenticator import Authenticator
from vaylix_server.access.lockout import LockoutPolicy, LockoutTable
from vaylix_server.audit.opening import open_trail
from vaylix_server.cluster.assembly import assemble
from vaylix_server.cluster.members.administrator import Administrator
from vaylix_server.cluster.members.secret import with_secret
from vaylix_server.cluster.node import choose_group, read_group
from vaylix_server.cluster.raft.log import describe_state
from vaylix_server.commands.services import Services
from vaylix_server.commands.spec import Limits
from vaylix_server.errors import SettingsError, StartupError, refusal
from vaylix_server.interfaces import StorageRequest
from vaylix_server.limits.maintenance import Maintenance
from vaylix_server.limits.memory import MemoryLimit, container_limit, held_bytes
from vaylix_server.plain_requests import take_plain
from vaylix_server.snapshots.backups import SlowCommands
from vaylix_server.snapshots.iteration_lock import WalkGuard
from vaylix_server.snapshots.snapshotter import Snapshotter
from vaylix_server.state.recovery import bootstrap, rebuild, replay, restore
from vaylix_server.status.info import Diagnostics, StartFacts
from vaylix_server.system.clock import TimeKeeper
from vaylix_server.system.ids import uuid7
from vaylix_server.system.system_time import boot_ms, wall_ms
from vaylix_server.write.engine import Engine
from vaylix_server.write.persist import LocalPersister
from vaylix_server.write.sync_gate import SyncGate
from vaylix_server.write.write_path import WritePath
from vaylix_storage import RealVfs
from vaylix_storage.errors import StorageError
from vaylix_storage.logical_backup import BackupDirectory

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AsyncExitStack
    from pathlib import Path

    from vaylix_server.cluster.members.state import Group
    from vaylix_server.cluster.node import ClusterNode
    from vaylix_server.commands.handlers.clients import Clients
    from vaylix_server.interfaces import AckMode, DataEngine, KeySource, StorageBackend
    from vaylix_server.settings import Settings
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.system.certificates import Certificates
    from vaylix_server.system.clock import Clock
    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.telemetry.problems import Problems
    from vaylix_server.write.persist import Persister
    from vaylix_server.write.run_path import RunPath
    from vaylix_storage.backend import Storage

__all__ = ["Composition", "Foundation"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Composition:
    """A storage that is open, and all that works on it."""

    storage: Storage
    services: Services
    # False when the administrator has another password than the configured one.
    is_password_current: bool
    # What this server is to others, None where it stands alone.
    cluster: ClusterNode | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Foundation:
    """What was chosen before anything is opened."""

    settings: Settings
    backend: StorageBackend
    ack_mode: AckMode
    key_source: KeySource
    metrics: Metrics
    problems: Problems
    certificates: Certificates
    log: EventLog
    # Called with the reason when the log of the storage cannot be written any more.
    on_failure: Callable[[str], None]
    clients: Clients
    # None where this server keeps the keys itself.
    data_engine: DataEngine | None

    def open(self, opened: AsyncExitStack) -> Composition:
        """Open the storage, rebuild the state from its log, and wire everything together.

        Must run on the event loop. `opened` gets a callback that closes what was opened. Raises
        `StartupError`.
        """
        settings, started = self.settings, time.perf_counter()
        group = read_group(settings.data_dir, RealVfs())
        is_member = group is not None or settings.forms_cluster
        if is_member and self.data_engine is not None:
            raise SettingsError(
                "--data-engine is for servers without a cluster: several of them may share one "
                "database; choose another --data-dir, and leave the flags of the cluster out"
            )
        # Other nodes rely on what this one has written.
        asked = replace(settings, wal_sync="sync") if is_member else settings
        storage = self.backend.open(
            StorageRequest(
                directory=settings.data_dir,
                settings=asked,
                key_source=self.key_source,
                keeps_history=is_member,
            )
        )
        opened.callback(storage.abandon)
        # A backend that keeps its data elsewhere makes no data directory, and the default is in it.
        keeps_files = self.backend.is_durable and settings.data_dir.exists()
        if keeps_files or settings.backup_dir is not None:
            _make_backup_directory(settings.backup_directory)
        if is_member:
            return self._open_member(group, storage, started)
        try:
            machine = rebuild(storage)
            current = storage.snapshots.current
            snapshot_index = 0 if current is None else current.index
            self.metrics.entries_replayed = machine.last_applied - snapshot_index
            clock = TimeKeeper(
                wall_ms=wall_ms, elapsed_ms=boot_ms, start_ms=machine.last_timestamp_ms
            )
            is_password_current = bootstrap(settings, storage, machine, clock)
        except (StorageError, OSError) as error:
            raise refusal(error) from error
        persister = LocalPersister(
            storage,
            term=machine.last_term,
            clock=clock,
            gate=SyncGate(),
            histograms=self.metrics.histograms,
        )
        services = self._wire(storage, machine, clock, persister, self._start_facts(started))
        return Composition(
            storage=storage, services=services, is_password_current=is_password_current
        )

    def _open_member(self, group: Group | None, storage: Storage, started: float) -> Composition:
        """Do the same for a node of a cluster, which learns from the others what is committed."""
        own = choose_group(group, self.settings, storage)
        assert storage.group_log is not None
        try:
            machine = restore(storage)
            restored_entry = machine.restored_entry or describe_state(machine)
            # Before clients come: the snapshot may have old passwords and rights.
            replay(storage, machine, storage.group_log.hard_state.commit)
            if group is not None:
                own = with_secret(group, machine, storage)
        except (StorageError, OSError) as error:
            raise refusal(error) from error
        settings = self.settings
        node = assemble(own, settings, storage, machine.access, self.certificates, self.log)
        node.restored_entry = restored_entry
        machine.describe_entry = node.driver.describe_entry
        start = self._start_facts(started)
        services = self._wire(storage, machine, node.clock, node.driver, start, node)
        snapshots = storage.group_snapshots
        assert snapshots is not None
        services.snapshotter.before_removal = lambda: node.driver.forget_before(
            snapshots.removes_before
        )
        if storage.snapshots.current is not None and not machine.restored_entry:
            node.save = services.snapshotter.ask
        if not settings.disable_auth:
            node.administrator = administrator = Administrator(
                settings, node=node, access=machine.access, write_path=services.write_path
            )
            machine.access.interim_admin = administrator.interim
        return Composition(
            storage=storage,
            services=services,
            is_password_current=True,
            cluster=node,
        )

    def _start_facts(self, started: float) -> StartFacts:
        return StartFacts(
            recovery_ms=round((time.perf_counter() - started) * 1000),
            is_durable=self.backend.is_durable,
        )

    def _wire(
        self,
        storage: Storage,
        machine: StateMachine,
        clock: Clock,
        persister: Persister,
        start: StartFacts,
        cluster: ClusterNode | None = None,
    ) -> Services:
        settings, loop = self.settings, asyncio.get_running_loop()
        maintenance = Maintenance(settings.data_dir if start.is_durable else None)
        write_path = WritePath(
            machine=machine,
            clock=clock,
            persister=persister,
            ack_mode=self.ack_mode,
            metrics=self.metrics,
            on_failure=self.on_failure,
        )
        engine = self._wire_engine(machine)
        run_path = write_path if engine is None else engine.path
        authenticator = self._wire_authenticator(machine)
        limit_bytes = settings.max_memory_bytes or container_limit()
        memory = MemoryLimit(limit_bytes, machine.keyspace, self.problems, held_bytes)
        snapshotter, slow_commands = self._wire_snapshots(
            storage, machine, write_path, run_path, memory
        )
        return Services(
            loop=loop,
            settings=settings,
            protocol_settings=_protocol_settings(settings),
            limits=Limits.of(settings),
            keyspace=machine.keyspace,
            access=machine.access,
            principal_of=machine.principal_of,
            write_path=write_path,
            run_path=run_path,
            engine=engine,
            authenticator=authenticator,
            diagnostics=Diagnostics(
                settings=settings,
                storage=storage,
                write_path=write_path,
                authenticator=authenticator,
                metrics=self.metrics,
                problems=self.problems,
                certificates=self.certificates,
                clock=clock,
                snapshotter=snapshotter,
                start=start,
                is_in_maintenance=lambda: maintenance.is_on,
                cluster=cluster,
            ),
            snapshotter=snapshotter,
            slow_commands=slow_commands,
            metrics=self.metrics,
            problems=self.problems,
            log=self.log,
            new_server_id=lambda: uuid7(wall_ms(), secrets.token_bytes(10)),
            maintenance=maintenance,
            memory=memory,
            clients=self.clients,
            cluster=cluster,
            audit=open_trail(settings, self.problems, self.log, is_durable=self.backend.is_durable),
        )

    def _wire_engine(self, machine: StateMachine) -> Engine | None:
        if self.data_engine is None:
            return None
        return Engine(
            self.data_engine,
            self.settings,
            access=machine.access,
            metrics=self.metrics,
            problems=self.problems,
            log=self.log,
        )

    def _wire_authenticator(self, machine: StateMachine) -> Authenticator:
        settings = self.settings
        policy = LockoutPolicy(
            window_seconds=settings.auth_failure_window_seconds,
            failures_max=settings.auth_failure_limit,
            lockout_seconds=settings.auth_lockout_seconds,
        )
        return Authenticator(
            loop=asyncio.get_running_loop(),
            access=machine.access,
            lockouts=LockoutTable(policy),
            metrics=self.metrics,
            log=self.log,
            now_ms=boot_ms,
        )

    def _wire_snapshots(
        self,
        storage: Storage,
        machine: StateMachine,
        write_path: WritePath,
        run_path: RunPath,
        memory: MemoryLimit,
    ) -> tuple[Snapshotter, SlowCommands]:
        walk = WalkGuard(storage)
        snapshotter = Snapshotter(
            settings=self.settings,
            storage=storage,
            machine=machine,
            write_path=write_path,
            walk=walk,
            metrics=self.metrics,
            problems=self.problems,
            wall_ms=wall_ms,
        )
        slow_commands = SlowCommands(
            machine=machine,
            write_path=write_path,
            run_path=run_path,
            snapshotter=snapshotter,
            backups=BackupDirectory(self.settings.backup_directory, vfs=RealVfs()),
            walk=walk,
            memory=memory,
            wall_ms=wall_ms,
            new_id=lambda: secrets.token_bytes(16),
        )
        return snapshotter, slow_commands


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
            f"filesystem I/O failed: backups cannot be written: {error}",
            "let the user of the server write there, or choose another --backup-dir",
        ) from error


def _protocol_settings(settings: Settings) -> ConnectionSettings:
    compression = Compression.NONE if settings.disable_compression else Compression.ZSTD
    # The native module works on the keyspace, which is empty with a data engine.
    native = take_plain if settings.data_engine is None else None
    return ConnectionSettings(compression=compression, groups_runs=True, take_plain=native)
