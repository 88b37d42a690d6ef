"""Runs those checks of a start that change nothing, so a server may run on the same directory.

They need no `Server`, which cannot be made while any setting is refused.
"""

from __future__ import annotations

import asyncio
import io
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from vaylix_server.app.backend_marker import has_wal_files, refuse_plugin_directory
from vaylix_server.app.directory_recovery import (
    ENGINE_IN_CLUSTER,
    read_backup_key,
    read_membership,
    unfit_for_backup,
)
from vaylix_server.app.engine_marker import refuse_other_engine
from vaylix_server.app.unused_settings import unused_protections
from vaylix_server.app.wire_listeners import endpoint_failure
from vaylix_server.audit.opening import checked_log_path
from vaylix_server.builtin.storage_wal import check_key
from vaylix_server.cluster.members.startup import check_name, unfit_backend
from vaylix_server.errors import SettingsError, StartupError, bind_failure
from vaylix_server.status.http import http_failure
from vaylix_server.system.certificates import Certificates, dialing_context
from vaylix_server.telemetry.event_log import EventLog
from vaylix_server.telemetry.metrics import Metrics
from vaylix_server.telemetry.problems import Problems
from vaylix_server.write.engine.opening import open_store

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.app.plugins import Plugins
    from vaylix_server.interfaces import BackupStore, DataEngine, StorageBackend
    from vaylix_server.settings import Settings
    from vaylix_server.settings.refusals import Refusals


def check_choices(settings: Settings, plugins: Plugins, refusals: Refusals) -> None:
    """Check each choice of a plugin on its own. `Server` stops at the first wrong one."""
    refusals.run(
        lambda: plugins.given_options(settings),
        lambda: [plugins.wire_protocol(each.name) for each in settings.endpoints],
        lambda: plugins.ack_mode(settings.write_ack_mode),
        lambda: plugins.key_source(settings.key_provider),
        lambda: settings.authenticator and plugins.verifier(settings.authenticator),
        lambda: choose_backup_store(settings, plugins),
        lambda: settings.audit_sink and plugins.audit_sink(settings.audit_sink),
    )


async def check_start(settings: Settings, plugins: Plugins, refusals: Refusals) -> None:
    """Check the hosts and files that the settings name, except those that this user cannot read."""

    def backend() -> StorageBackend:
        return plugins.storage_backend(settings.storage_backend)

    refusals.run(
        lambda: _check_certificates(settings, refusals),
        lambda: refusals.add(unused_protections(settings, backend())),
    )
    with refusals:
        if plugins.transport(settings.transport).name == "tcp":
            await _look_up_hosts(settings, refusals)
    with refusals, suppress(OSError):
        stored = read_membership(settings, backend())
        if backend().name == "memory" and (stored is not None or settings.forms_cluster):
            raise unfit_backend(settings)
        # Only the open storage of a plugin shows whether the cluster state is its own.
        if stored is not None and has_wal_files(settings.data_dir):
            check_name(stored, settings)
    with refusals:
        if backend().name == "wal":
            refuse_plugin_directory(settings.data_dir, "--storage-backend wal")
            check_key(settings)
    with refusals:
        if read_backup_key(settings) is not None and backend().name == "memory":
            raise unfit_for_backup("memory")
    with refusals:
        store = None
        if (engine := choose_engine(settings, plugins)) is not None:
            key_source = plugins.key_source(settings.data_engine_key_provider)
            await (store := open_store(engine, settings, key_source)).close()
        if backend().is_durable:
            with suppress(OSError):
                refuse_other_engine(settings, store)
    with refusals, suppress(OSError):
        if settings.audit_log_path or backend().is_durable:
            checked_log_path(settings)


def _check_certificates(settings: Settings, refusals: Refusals) -> None:
    # Without `--ssl`, the settings have refused the files.
    if settings.ssl is not None:
        log, metrics = EventLog(io.StringIO()), Metrics()
        with refusals:
            Certificates(settings, problems=Problems(log, metrics), metrics=metrics, log=log).load()
        for authorities in filter(None, (settings.tls_client_ca, settings.tls_peer_ca)):
            refusals.run(partial(dialing_context, authorities, None, None))


async def _look_up_hosts(settings: Settings, refusals: Refusals) -> None:
    async def look_up(host: str, failure: Callable[[OSError | UnicodeError], StartupError]) -> None:
        with refusals:
            try:
                await asyncio.get_running_loop().getaddrinfo(host.strip("[]"), None)
            except (OSError, UnicodeError) as error:
                raise failure(error) from error

    for host in filter(None, settings.bind_hosts):
        await look_up(host, partial(listening_failure, settings))
    for endpoint in settings.endpoints:
        await look_up(endpoint.host, partial(endpoint_failure, endpoint))
    if (address := settings.http_bind) and (host := address.rpartition(":")[0]):
        await look_up(host, partial(http_failure, address))


def listening_failure(settings: Settings, error: OSError | UnicodeError) -> StartupError:
    """Return the error for `--bind` and `--port`."""
    bind, port = settings.bind, settings.port
    check = f"--bind {bind} and --port {port}"
    return bind_failure(f"{bind}, port {port}", port, error, flag="--port", check=check)


def choose_engine(settings: Settings, plugins: Plugins) -> DataEngine | None:
    """Return the data engine, if the settings name one; raises `SettingsError`."""
    name = settings.data_engine
    if (name is None) is not (settings.data_engine_url is None):
        raise SettingsError(
            "--data-engine and --data-engine-url need each other; a file or variable holds the "
            "URL, too"
        )
    if name is None and settings.share_users:
        raise SettingsError("--share-users needs --data-engine; a cluster always shares its users")
    if name is None and settings.data_engine_key_file is not None:
        raise SettingsError("--data-engine-key-file needs --data-engine; did you mean --key-file?")
    if name is not None and settings.forms_cluster:
        raise SettingsError(ENGINE_IN_CLUSTER)
    return None if name is None else plugins.data_engine(name)


def choose_backup_store(settings: Settings, plugins: Plugins) -> BackupStore | None:
    """Return the store of the backup, if the settings name one; raises `SettingsError`."""
    url = settings.backup_url
    if (url is None) is not (settings.backup_key_file is None):
        raise SettingsError(
            "--backup-url and --backup-key-file need each other; create the key with "
            "`openssl rand -hex 32 > backup.key`, and keep a copy elsewhere"
        )
    return None if url is None else plugins.backup_store(url)
