"""How the commands of `vaylix backup` open the store, choose a database, and read a state."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import click

from vaylix_server.app.plugins import load_plugins
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.backups.continuous.recovery.choice import candidates
from vaylix_server.backups.continuous.recovery.fetching import RetryingFiles
from vaylix_server.backups.continuous.recovery.overview import describe
from vaylix_server.backups.continuous.recovery.restore import read_databases, rebuild
from vaylix_server.backups.continuous.recovery.waiting import await_upload
from vaylix_server.cli.tools._backup_output import note, say
from vaylix_server.cli.tools._backup_remedy import alternatives_as_lines
from vaylix_server.cli.tools._common import (
    TIME_FORMS,
    PathOption,
    now_ms,
    progress,
)
from vaylix_server.cli.tools._config_file import configured, disabled_plugins
from vaylix_server.settings.quoting import read_word
from vaylix_storage.errors import KeyringError, RestorePointError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.recovery.request import Request
    from vaylix_server.backups.continuous.recovery.restore import Restored
    from vaylix_server.state.machine import StateMachine
    from vaylix_storage import Batch


def store_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--backup-url`, `--backup-key-file` and `--config`."""
    command = click.option(
        "--backup-key-file",
        type=PathOption(),
        envvar="VAYLIX_BACKUP_KEY_FILE",
        show_envvar=True,
        help="File with the key of the backup; required unless --config has it.",
    )(configured(command))
    return click.option(
        "--backup-url",
        metavar="URL",
        envvar="VAYLIX_BACKUP_URL",
        show_envvar=True,
        help="Directory or URL of the backup; required unless --config has it.",
    )(command)


database_option = click.option(
    "--database",
    metavar="NAME",
    help="Read this database, as named by `vaylix backup list`. A URL gets a further database "
    "with each restore, and with each unrelated server. The default is the one that has all writes "
    "of the others.",
)
time_option = click.option(
    "--to-time", help=f"Take the state at this time, {TIME_FORMS}; the newest when unset."
)
chain_option = click.option(
    "--chain",
    metavar="NAME",
    help="Read only this upload chain, as named by `vaylix backup list`. Needed when a server and "
    "a copy of its data directory have both uploaded to this URL.",
)
strict_option = click.option(
    "--strict/--no-strict",
    default=True,
    help="With --no-strict, take the newest state even if later writes may be missing, and take a "
    "--chain even if its node had diverged.",
)


def open_backup(url: str | None, key_file: Path | None) -> RetryingFiles:
    """Return the files at a URL, which are closed with the command; raises UsageError."""
    if not url or key_file is None:
        raise click.UsageError("pass --backup-url and --backup-key-file, or a --config with both")
    store = load_plugins(disabled=disabled_plugins()).backup_store(read_word(url, "--backup-url"))
    files = RetryingFiles(store, read_key(key_file), note)
    click.get_current_context().call_on_close(files.close)
    return files


def list_databases(files: BackupFiles) -> dict[str, Database]:
    """Return the databases at a URL by name; raises StorageError if the key opens none."""
    if not (databases := read_databases(files)):
        raise RestorePointError("there is no backup at this URL", remedy="check --backup-url")
    check_key(files, *databases)
    return databases


def check_key(files: BackupFiles, *databases: str) -> None:
    """Raise KeyringError unless the key opens one of these databases."""
    if not any(map(files.key.opens, databases)):
        raise KeyringError(
            "the backup was written with another key",
            remedy="pass the --backup-key-file that its servers had",
        )


def announce_choice(
    files: BackupFiles, databases: Mapping[str, Database], name: str | None
) -> None:
    """Name the default database, or describe all if there is none; raises KeyringError."""
    names = [name] if name else candidates(databases)
    if len(names) > 1 or names[0] not in databases:
        for line in describe(databases, files.key, with_chains=False):
            say(line)
        return
    check_key(files, *names)
    if name is None and (others := ", ".join(sorted(databases.keys() - names))):
        note(f"took {names[0]}, which has all writes of {others}; --database takes another")


def read_state(
    files: BackupFiles, request: Request, apply: Callable[[StateMachine, Batch], None]
) -> Restored:
    """Return the requested state; raises StorageError, whose remedy has the lines that work."""
    begun_ms, databases = now_ms(), list_databases(files)
    announce_choice(files, databases, request.database)
    is_newest = request.time_ms is None and request.since_ms is None
    with alternatives_as_lines(request):
        return rebuild(
            files,
            databases,
            request,
            wall_ms=now_ms,
            progress=progress(),
            wait=partial(await_upload, files, request.chain, begun_ms, note),
            apply=None if is_newest else apply,
        )
