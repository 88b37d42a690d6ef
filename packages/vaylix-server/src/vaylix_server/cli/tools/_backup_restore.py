"""`vaylix backup restore`: makes a data directory from the continuous backup."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from vaylix_server.backups.continuous.catalog import time_text
from vaylix_server.backups.continuous.recovery.choice import candidates
from vaylix_server.backups.continuous.recovery.later_users import undone_in_backup
from vaylix_server.backups.continuous.undo.deletions import Deletions
from vaylix_server.cli.tools._backup_backend import (
    backend_option,
    choose_destination,
    warn_if_other_backend,
)
from vaylix_server.cli.tools._backup_output import (
    note_damage,
    say,
    show_state,
    warn_if_within,
)
from vaylix_server.cli.tools._backup_source import (
    chain_option,
    database_option,
    open_backup,
    read_state,
    store_options,
    strict_option,
    time_option,
)
from vaylix_server.cli.tools._common import (
    PathOption,
    errors_reported,
    examples,
    key_provider_option,
    now_ms,
    parse_time,
    progress,
)

if TYPE_CHECKING:
    from pathlib import Path

# The search for later changes of users may take this long, or as long as the restore took.
LATER_USERS_SECONDS = 10.0


@click.command(
    "restore",
    epilog=examples(
        "vaylix backup restore --backup-url backup --backup-key-file backup.key --target-dir new",
        "vaylix backup restore --config vaylix.toml --target-dir new --to-time '1h ago'",
    ),
)
@store_options
@click.option("--target-dir", type=PathOption(), required=True, help="Data directory to create.")
@backend_option
@time_option
@database_option
@chain_option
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
@strict_option
def restore_command(  # noqa: PLR0913 - one for each flag
    *,
    backup_url: str | None,
    backup_key_file: Path | None,
    target_dir: Path,
    storage_backend: str | None,
    to_time: str | None,
    database: str | None,
    chain: str | None,
    key_provider: str,
    key_file: Path | None,
    force: bool,
    strict: bool,
) -> None:
    """Restore keys, users, roles and grants into a new data directory.

    For a cluster, restore only on the node whose name sorts first. Start the other nodes with empty
    directories, and add them with `cluster join`.
    """
    time_ms, began = None if to_time is None else parse_time(to_time), time.monotonic()
    with errors_reported():
        target = choose_destination(
            storage_backend, target_dir, key_provider, key_file, force=force
        )
        files = open_backup(backup_url, backup_key_file)
        target.check()
        deletions = Deletions(b"", until_ms=time_ms)
        restored = read_state(
            files, database, candidates, chain, time_ms, deletions.apply, strict=strict
        )
        replaced = target.install(restored, now_ms=now_ms(), progress=progress())
    note_damage(restored)
    warn_if_other_backend(storage_backend)
    if replaced is not None:
        say(f"the old target is kept in {replaced}")
    show_state(restored)
    if time_ms is not None:
        seconds_max = max(LATER_USERS_SECONDS, time.monotonic() - began)
        for line in undone_in_backup(files, restored, chain, seconds_max):
            say(line)
    warn_if_within(deletions.interrupted(files, restored))
    say(f"restored the state of {time_text(restored.time_ms)} into {target_dir}")
