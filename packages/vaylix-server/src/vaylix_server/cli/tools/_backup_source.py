"""How the commands of `vaylix backup` open the store, choose a database, and read a state."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from vaylix_server.app.plugins import load_plugins
from vaylix_server.backups.continuous.catalog import time_text
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.backups.continuous.recovery.choice import candidates, choose
from vaylix_server.backups.continuous.recovery.fetching import RetryingFiles
from vaylix_server.backups.continuous.recovery.overview import describe
from vaylix_server.backups.continuous.recovery.periods import MissingChangesError
from vaylix_server.backups.continuous.recovery.predecessors import is_continued
from vaylix_server.backups.continuous.recovery.restore import read_databases, rebuild
from vaylix_server.backups.continuous.recovery.shortfalls import DIVERGED, newest_shortfall
from vaylix_server.backups.continuous.recovery.waiting import await_upload
from vaylix_server.cli.tools._backup_output import (
    note,
    say,
    warn_of,
)
from vaylix_server.cli.tools._backup_undo import remedy_with_exports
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
    from vaylix_server.backups.continuous.recovery.choice import Selector
    from vaylix_server.backups.continuous.recovery.restore import Restored
    from vaylix_server.backups.continuous.recovery.shortfalls import Shortfall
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
    "with each restore, and with each unrelated server. The default is the one that went on "
    "uploading after the others had ended; if that is in doubt, the command asks for this flag.",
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
    "--strict",
    is_flag=True,
    help="Fail instead of warning if there are signs that the backup lacks later writes, or if the "
    "state comes from a node that had diverged.",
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
    _check_key(files, *databases)
    return databases


def _check_key(files: BackupFiles, *databases: str) -> None:
    if not any(map(files.key.opens, databases)):
        raise KeyringError(
            "the backup was written with another key",
            remedy="pass the --backup-key-file that its servers had",
        )


def choose_database(
    files: BackupFiles, databases: Mapping[str, Database], name: str | None, select: Selector
) -> Database:
    """Return the named database, or the default; raises StorageError."""
    try:
        chosen = choose(databases, name, select)
    except RestorePointError:
        for line in describe(databases, files.key, with_chains=False):
            say(line)
        raise
    _check_key(files, chosen.name)
    if name is None and (others := ", ".join(sorted(databases.keys() - {chosen.name}))):
        if len(candidates(databases)) == 1:
            note(f"took {chosen.name}, which has outlived {others}; --database takes another")
        else:
            say(
                f"warning: took {chosen.name}, and not {others}; a restore would need --database "
                "now. `vaylix backup list` shows their nodes. Give a drill its own --backup-url, "
                "and move away the folder of a database that you no longer need"
            )
    return chosen


def read_state(
    files: BackupFiles,
    name: str | None,
    select: Selector,
    chain: str | None,
    time_ms: int | None,
    apply: Callable[[StateMachine, Batch], None],
    since_ms: int | None = None,
    *,
    strict: bool = False,
) -> Restored:
    """Return the state at a time, or the newest; raises StorageError.

    If the state may lack requested writes, this warns, or with `strict` raises RestorePointError.
    """
    begun_ms, databases = now_ms(), list_databases(files)
    chosen, is_complete = choose_database(files, databases, name, select), False
    waits = since_ms is not None and time_ms is None
    if waits:
        chosen, is_complete = await_upload(files, chosen, chain, begun_ms, note)
    is_newest = time_ms is None and since_ms is None
    try:
        restored = rebuild(
            files,
            chosen,
            time_ms=time_ms,
            chain=chain,
            wall_ms=now_ms,
            progress=progress(),
            others=[other for other in databases.values() if other.name != chosen.name],
            apply=None if is_newest else apply,
            since_ms=since_ms,
        )
    except MissingChangesError as error:
        assert since_ms is not None
        databases[chosen.name] = chosen
        error.remedy = remedy_with_exports(error, files, databases, chosen.name, since_ms)
        raise
    if strict and restored.is_suspect:
        raise _refusal(DIVERGED)
    if is_newest and (shortfall := newest_shortfall(restored, chain, begun_ms)):
        if strict:
            raise _refusal(shortfall)
        warn_of(shortfall)
    if is_complete:
        # The chain that was read has all entries, but its node may have uploaded earlier.
        restored.time_ms = max(restored.time_ms, begun_ms)
    elif waits and not is_continued(databases, chosen.name):
        say(
            f"warning: the backup ends at {time_text(restored.time_ms)}, and no further upload has "
            "come, so later deletions are missing; if a node runs, see its HEALTH and its clock, "
            "and repeat the export"
        )
    return restored


def _refusal(shortfall: Shortfall) -> RestorePointError:
    remedy = f"{shortfall.remedy}; without --strict, the command accepts this state"
    return RestorePointError(shortfall.reason, remedy=remedy)
