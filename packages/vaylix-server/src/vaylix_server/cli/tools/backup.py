"""`vaylix backup`: the group of commands, with those that list and verify the continuous backup."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from vaylix_server.backups.continuous.recovery.choice import candidates, in_use
from vaylix_server.backups.continuous.recovery.overview import describe
from vaylix_server.backups.continuous.recovery.request import Request, UnmetError
from vaylix_server.backups.continuous.recovery.restore import install, rebuild
from vaylix_server.backups.continuous.recovery.verify import find_damage
from vaylix_server.cli.tools._backup_export import export_command, history_command
from vaylix_server.cli.tools._backup_output import (
    say,
    show_state,
)
from vaylix_server.cli.tools._backup_restore import restore_command
from vaylix_server.cli.tools._backup_source import (
    announce_choice,
    chain_option,
    database_option,
    list_databases,
    open_backup,
    store_options,
)
from vaylix_server.cli.tools._common import (
    EXIT_CORRUPT,
    emit,
    errors_reported,
    examples,
    now_ms,
    progress,
    provider_for,
)
from vaylix_storage import RealVfs
from vaylix_storage.errors import RestorePointError
from vaylix_storage.offline.internal import RestoreTarget

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.files import BackupFiles


_FRESH_SECONDS: Final = 600


@click.group(
    epilog=examples(
        "vaylix backup verify --config vaylix.toml",
        "vaylix backup restore --config vaylix.toml --target-dir new",
    )
)
def backup() -> None:
    """List, verify, restore and export the continuous backup."""


backup.add_command(restore_command)
backup.add_command(export_command)
backup.add_command(history_command)


@backup.command(
    "list",
    epilog=examples(
        "vaylix backup list --config vaylix.toml",
        "vaylix backup list --backup-url backup --backup-key-file backup.key",
    ),
)
@store_options
def list_command(backup_url: str | None, backup_key_file: Path | None) -> None:
    """Show the databases and their restorable times.

    The times come from the names of the files. `vaylix backup verify` checks their contents.
    """
    with errors_reported():
        files = open_backup(backup_url, backup_key_file)
        databases = list_databases(files)
    emit(*describe(databases, files.key, with_chains=True))


@backup.command(
    "verify",
    epilog=examples(
        "vaylix backup verify --config vaylix.toml",
        "vaylix backup verify --backup-url backup --backup-key-file backup.key",
    ),
)
@store_options
@database_option
@chain_option
def verify_command(
    backup_url: str | None, backup_key_file: Path | None, database: str | None, chain: str | None
) -> None:
    """Check that the backup is intact, recent and restorable.

    Restores the newest state into a temporary directory, and checks all other files for damage.
    Fails also if the newest file is ten minutes old. Needs as much memory as the server, and space
    for a snapshot in TMPDIR. Without --database, checks each database that may be in use.
    """
    with errors_reported():
        files = open_backup(backup_url, backup_key_file)
        listed_ms, databases = now_ms(), list_databases(files)
        names = [database] if database else in_use(databases)
        if database is None and len(rivals := candidates(databases)) > 1:
            say(
                f"warning: none of {', '.join(rivals)} has all writes of the others, so a restore "
                "needs --database; `vaylix backup list` shows their nodes and last writes"
            )
        for name in names:
            _verify(
                files, databases, Request(database=name, chain=chain, is_strict=False), listed_ms
            )


def _verify(
    files: BackupFiles, databases: Mapping[str, Database], request: Request, listed_ms: int
) -> None:
    announce_choice(files, databases, request.database)
    try:
        restored = rebuild(files, databases, request, wall_ms=now_ms, progress=progress())
    except UnmetError as unmet:
        raise unmet.cause from None
    with tempfile.TemporaryDirectory(prefix="vaylix-verify-") as directory:
        target = RestoreTarget(Path(directory) / "data", RealVfs())
        provider = provider_for("file", None)
        install(restored, target, provider, now_ms=now_ms(), force=False, progress=progress())
    damage = find_damage(files, restored.database, restored, progress())
    show_state(restored)
    for line in damage:
        say(f"unusable: {line}")
    if damage:
        say("the newest state can be restored, but some earlier times may not")
        sys.exit(EXIT_CORRUPT)
    _check_age(restored.database, listed_ms)
    count = sum(1 for _ in restored.database.files())
    say(f"the backup restores, and its {count} files are intact")


def _check_age(database: Database, listed_ms: int) -> None:
    # A file that is dated in the future would pass for recent until then.
    latest_ms = now_ms() + 1000 * _FRESH_SECONDS
    uploads = (head.created_at_ms for head in database.heads.values())
    plausible = [at_ms for at_ms in uploads if at_ms < latest_ms]
    if not plausible:
        raise RestorePointError(
            "the backup is intact, but of unknown age: its newest files are dated in the future",
            remedy="correct the clocks of the servers, or that of this machine",
        )
    if (age_seconds := (listed_ms - max(plausible)) // 1000) >= _FRESH_SECONDS:
        raise RestorePointError(
            f"the backup is intact, but its newest file is {age_seconds} s old",
            remedy=f"see HEALTH of the servers for why they upload nothing to {database.name}",
        )
