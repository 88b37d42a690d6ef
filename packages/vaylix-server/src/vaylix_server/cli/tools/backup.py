"""`vaylix backup`: list, verify and restore the continuous backup."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from vaylix_server.app.plugins import load_plugins
from vaylix_server.backups.continuous.catalog import time_text
from vaylix_server.backups.continuous.choice import candidates, choose, lifetimes
from vaylix_server.backups.continuous.fetching import RetryingFiles
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.backups.continuous.restore import install, read_databases, rebuild
from vaylix_server.backups.continuous.verify import find_damage
from vaylix_server.cli.tools._common import (
    EXIT_CORRUPT,
    PathOption,
    emit,
    errors_reported,
    key_provider_option,
    now_ms,
    parse_time,
    progress,
    provider_for,
)
from vaylix_server.cli.tools._config_file import configured, disabled_plugins
from vaylix_server.settings.quoting import unwrapped
from vaylix_storage import RealVfs
from vaylix_storage.errors import KeyringError, RestorePointError
from vaylix_storage.offline.internal import RestoreTarget

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.choice import Lifetime
    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.restore import Restored


_FRESH_SECONDS: Final = 600


def _store_options(command: Callable[..., None]) -> Callable[..., None]:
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


_database_option = click.option(
    "--database",
    metavar="NAME",
    help="Which database; by default the one that has outlived the others.",
)
_chain_option = click.option(
    "--chain", metavar="NAME", help="Use only this chain; needed if a copy of a server has run."
)


@click.group()
def backup() -> None:
    """List, verify and restore the continuous backup."""


@backup.command("list")
@_store_options
def list_command(backup_url: str | None, backup_key_file: Path | None) -> None:
    """Show the databases, and the times that can be restored, judging by the names of the files."""
    with errors_reported():
        files = _open(backup_url, backup_key_file)
        databases = _databases(files)
    lives, current = lifetimes(databases), candidates(databases)
    for name, database in databases.items():
        emit(f"database {name}")
        for successor, life in lives.items():
            if name in lives and life.resumes(lives[name]):
                emit(f"  ended, and was restored as {successor}")
        if not files.key.opens(name):
            emit("  written with another key")
        for span in database.spans():
            emit(f"  restorable from {time_text(span.first_ms)} to {time_text(span.last_ms)}")
        if name in lives:
            _show_lifetime(lives[name])
        if len(databases) > 1 and current == [name]:
            emit("  the default, since it has outlived the others")
        for chain_name, chain in database.chains.items():
            last = chain.last_piece
            size = sum(size for _, size in chain.files())
            gaps = ", files are missing" if chain.missing_serials() or chain.orphans() else ""
            emit(
                f"  chain {chain_name}: {time_text(chain.begun_ms)} to "
                f"{time_text(max(last.time_ms, chain.begun_ms))}, up to entry {last.last_index}, "
                f"{size} bytes{gaps}"
            )


@backup.command("verify")
@_store_options
@_database_option
@_chain_option
def verify_command(
    backup_url: str | None, backup_key_file: Path | None, database: str | None, chain: str | None
) -> None:
    """Restore the newest state into a temporary directory, and authenticate all other files.

    Fails also if the newest file is ten minutes old. It needs the memory of a server, and space for
    a snapshot in TMPDIR.
    """
    with errors_reported():
        files = _open(backup_url, backup_key_file)
        listed_ms = now_ms()
        chosen = _choose(files, _databases(files), database, may_guess=True)
        restored = rebuild(
            files, chosen, time_ms=None, chain=chain, wall_ms=now_ms, progress=progress()
        )
        with tempfile.TemporaryDirectory(prefix="vaylix-verify-") as directory:
            target = RestoreTarget(Path(directory) / "data", RealVfs())
            provider = provider_for("file", None)
            install(restored, target, provider, now_ms=now_ms(), force=False, progress=progress())
        damage = find_damage(files, chosen, restored, progress())
        _show(restored)
        for line in damage:
            click.echo(f"unusable: {line}", err=True)
        if damage:
            click.echo("the newest state can be restored, but some earlier times may not", err=True)
            sys.exit(EXIT_CORRUPT)
        _check_age(restored, listed_ms)
    count = sum(len(each.bases) + each.piece_count for each in chosen.chains.values())
    click.echo(f"the backup restores, and its {count} files are intact", err=True)


@backup.command("restore")
@_store_options
@click.option("--target-dir", type=PathOption(), required=True, help="Data directory to create.")
@click.option(
    "--to-time",
    help="Restore to this ISO 8601 time, such as 2026-11-24T20:15:00+01:00; the newest when unset.",
)
@_database_option
@_chain_option
@key_provider_option
@click.option(
    "--target-key-file",
    "key_file",
    type=PathOption(),
    envvar="VAYLIX_KEY_FILE",
    help="The --key-file of the server that will start from the target; by default that of "
    "--config, or else storage.key in the target.",
)
@click.option("--force", is_flag=True, help="Rename an existing target instead of failing.")
def restore_command(  # noqa: PLR0913 - one for each flag
    *,
    backup_url: str | None,
    backup_key_file: Path | None,
    target_dir: Path,
    to_time: str | None,
    database: str | None,
    chain: str | None,
    key_provider: str,
    key_file: Path | None,
    force: bool,
) -> None:
    """Restore keys, users, roles and grants into a new data directory.

    For a cluster, restore only on the node whose name sorts first.
    """
    time_ms = None if to_time is None else parse_time(to_time)
    provider = provider_for(key_provider, key_file, flag="--target-key-file")
    with errors_reported():
        files = _open(backup_url, backup_key_file)
        target = RestoreTarget(target_dir, RealVfs())
        target.check((), force=force)
        databases = _databases(files)
        chosen = _choose(files, databases, database)
        restored = rebuild(
            files,
            chosen,
            time_ms=time_ms,
            chain=chain,
            wall_ms=now_ms,
            progress=progress(),
            others=[other for other in databases.values() if other is not chosen],
        )
        replaced = install(
            restored, target, provider, now_ms=now_ms(), force=force, progress=progress()
        )
    for error in restored.damage:
        _note(f"other files replaced {error.path}: {error.reason}")
    if replaced is not None:
        click.echo(f"the old target is kept in {replaced}", err=True)
    _show(restored)
    click.echo(f"restored the state of {time_text(restored.time_ms)} into {target_dir}", err=True)


def _open(url: str | None, key_file: Path | None) -> BackupFiles:
    if not url or key_file is None:
        raise click.UsageError("pass --backup-url and --backup-key-file, or a --config with both")
    store = load_plugins(disabled=disabled_plugins()).backup_store(unwrapped(url))
    files = RetryingFiles(store, read_key(key_file), _note)
    click.get_current_context().call_on_close(files.close)
    return files


def _note(text: str) -> None:
    click.echo(f"note: {text}", err=True)


def _databases(files: BackupFiles) -> dict[str, Database]:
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


def _choose(
    files: BackupFiles,
    databases: Mapping[str, Database],
    name: str | None,
    *,
    may_guess: bool = False,
) -> Database:
    chosen = choose(databases, name, may_guess=may_guess)
    _check_key(files, chosen.name)
    if name is None and (others := ", ".join(sorted(databases.keys() - {chosen.name}))):
        if len(candidates(databases)) == 1:
            _note(f"took {chosen.name}, which has outlived {others}; --database takes another")
        else:
            _note(f"took {chosen.name}, and not {others}; a restore would need --database now")
    return chosen


def _show_lifetime(life: Lifetime) -> None:
    point = f" as of {life.origin.restored_time}" if life.origin.restored_time else ""
    emit(
        f"  origin: restored from {life.source}{point}"
        if life.source
        else "  origin: not a restore"
    )
    emit(f"  nodes: {', '.join(life.nodes)}")
    emit(
        f"  last write: by {time_text(life.written_ms)}"
        if life.written_ms
        else "  last write: none in this backup"
    )
    emit(f"  last upload: {time_text(life.uploaded_ms)}{', at a stop' if life.is_stopped else ''}")


def _check_age(restored: Restored, listed_ms: int) -> None:
    # A file that is dated in the future would pass for recent until then.
    latest_ms = now_ms() + 1000 * _FRESH_SECONDS
    plausible = [at_ms for at_ms in restored.uploaded_at_ms if at_ms < latest_ms]
    if not plausible:
        raise RestorePointError(
            "the backup is intact, but of unknown age: its newest files are dated in the future",
            remedy="correct the clocks of the servers, or that of this machine",
        )
    if (age_seconds := (listed_ms - max(plausible)) // 1000) >= _FRESH_SECONDS:
        raise RestorePointError(
            f"the backup is intact, but its newest file is {age_seconds} s old",
            remedy="see HEALTH of the servers for why they upload nothing",
        )


def _show(restored: Restored) -> None:
    machine = restored.machine
    if restored.is_suspect:
        click.echo("warning: the node of this chain had diverged; the data may be wrong", err=True)
    emit(f"database={restored.database.name}")
    emit(f"chain={restored.chain}")
    emit(f"time={time_text(restored.time_ms)}")
    emit(f"sequence={machine.last_applied}")
    emit(f"keys={machine.keyspace.key_count(max(now_ms(), machine.last_timestamp_ms))}")
    emit(f"users={len(machine.access.users)}")
