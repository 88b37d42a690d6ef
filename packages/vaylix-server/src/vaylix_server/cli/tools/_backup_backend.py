"""`--storage-backend` of `vaylix backup restore`: chooses what the restore fills."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

import click

from vaylix_server.app.backend_restore import BackendRestore
from vaylix_server.app.plugins import load_plugins
from vaylix_server.backups.continuous.recovery.restore import install
from vaylix_server.cli.tools._backup_output import note
from vaylix_server.cli.tools._common import provider_for
from vaylix_server.cli.tools._config_file import (
    configured_text,
    disabled_plugins,
    server_configuration,
)
from vaylix_server.errors import SettingsError
from vaylix_server.settings.quoting import read_word
from vaylix_storage import RealVfs
from vaylix_storage.offline.internal import RestoreTarget

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from vaylix_server.app.plugins import Plugins
    from vaylix_server.backups.continuous.recovery.restore import Restored
    from vaylix_server.interfaces import StorageBackend
    from vaylix_storage import KeyProvider
    from vaylix_storage.offline.progress import Progress


_NO_ENGINE: Final = (
    ", and a restore cannot fill an engine; restore without one, or move the keys with "
    "`vaylix backup export` and `vaylix-client import`"
)

backend_option = click.option(
    "--storage-backend",
    metavar="NAME",
    help="Fill this storage backend, which must support --backup-url. The default is the "
    "configured one, or else `wal`.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class WalRestore:
    """One restore into the files of `wal`, with the methods of `BackendRestore`."""

    target: RestoreTarget
    provider: Callable[[Path], KeyProvider]
    force: bool

    def check(self) -> None:
        """Raise unless the target can take a restore; changes nothing."""
        self.target.check((), force=self.force)

    def install(self, restored: Restored, *, now_ms: int, progress: Progress) -> Path | None:
        """Build the target; return where an old one is kept."""
        return install(
            restored, self.target, self.provider, now_ms=now_ms, force=self.force, progress=progress
        )


def choose_destination(
    name: str | None, path: Path, key_provider: str, key_file: Path | None, *, force: bool
) -> WalRestore | BackendRestore:
    """Return the restore into the named or configured backend; raises UsageError, SettingsError."""
    provider = provider_for(key_provider, key_file, flag="--target-key-file")
    if engine := configured_text("data_engine"):
        raise SettingsError(f"the configuration names the data engine {engine}{_NO_ENGINE}")
    if name is None:
        name = configured_text("storage_backend") or None
    if name is not None:
        plugins = load_plugins(disabled=disabled_plugins())
        backend = _choose_backend(plugins, read_word(name, "--storage-backend"))
        if backend.name != "wal":
            key_source = plugins.key_source(key_provider)
            settings = replace(
                plugins.with_registered_names(server_configuration(needs_passwords=False).settings),
                data_dir=path,
                storage_backend=backend.name,
                key_provider=key_source.name,
                key_file=key_file,
            )
            return BackendRestore(
                backend=backend, settings=settings, key_source=key_source, force=force, note=note
            )
    target = RestoreTarget(path, RealVfs(), replaces_plugins=name is not None)
    return WalRestore(target=target, provider=provider, force=force)


def _choose_backend(plugins: Plugins, name: str) -> StorageBackend:
    engines = {each.lower() for each in plugins.data_engines}
    backends = {each.lower() for each in plugins.storage_backends}
    if name.lower() in engines - backends:
        raise SettingsError(f"{name} is a data engine, not a storage backend{_NO_ENGINE}")
    return plugins.storage_backend(name)
