"""`--storage-backend` of `vaylix backup restore`: chooses what the restore fills."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import click

from vaylix_server.app.backend_restore import BackendRestore
from vaylix_server.app.plugins import load_plugins
from vaylix_server.backups.continuous.recovery.restore import install
from vaylix_server.cli.tools._backup_output import note, say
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
    from vaylix_storage.offline import Progress


# Neither a variable nor the file gives it: scripts that restore with them expect `wal`.
backend_option = click.option(
    "--storage-backend",
    metavar="NAME",
    help="Fill this storage backend, which must support --backup-url. The default is `wal`, "
    "whatever the configuration names.",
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
    """Return the restore into the backend of the flag; raises UsageError and `SettingsError`."""
    provider = provider_for(key_provider, key_file, flag="--target-key-file")
    if name is not None:
        plugins = load_plugins(disabled=disabled_plugins())
        if (
            backend := _choose_backend(plugins, read_word(name, "--storage-backend"))
        ).name != "wal":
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


def warn_if_other_backend(name: str | None) -> None:
    """Warn if a server with the present configuration would not see the restored data."""
    filled, configured = read_word(name or "wal", "--storage-backend"), ""
    # A setting that the restore does not use must not fail it.
    with suppress(SettingsError):
        configured = read_word(configured_text("storage_backend"), "VAYLIX_STORAGE_BACKEND")
    if configured.lower() in {"", filled.lower()}:
        return
    remedy = f"start the server with --storage-backend {filled}"
    if name is None and configured.lower() != "memory":
        remedy += f", or restore into an empty target with --storage-backend {configured}"
    say(
        f"warning: the result is for the storage backend {filled}, but the configuration names "
        f"{configured}, which will not see the data; {remedy}"
    )


def _choose_backend(plugins: Plugins, name: str) -> StorageBackend:
    engines = {each.lower() for each in plugins.data_engines}
    backends = {each.lower() for each in plugins.storage_backends}
    if name.lower() in engines - backends:
        cause = f"{name} is a data engine, not a storage backend"
    elif engine := configured_text("data_engine"):
        cause = f"the configuration names the data engine {engine}, which would keep the keys"
    else:
        return plugins.storage_backend(name)
    raise SettingsError(
        f"{cause}, and a restore cannot fill an engine; restore without one, or move the keys "
        "with `vaylix backup export` and `vaylix-client import`"
    )
