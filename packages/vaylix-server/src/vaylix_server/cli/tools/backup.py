"""`vaylix backup`: list, verify and restore the continuous backup, and read keys from it."""

from __future__ import annotations

import os
import shlex
import sys
import tempfile
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
import msgspec
from click.core import ParameterSource

from vaylix_protocol import hashes
from vaylix_protocol.exports import encode_line, value_field
from vaylix_protocol.grammar import escape_controls
from vaylix_server.app.plugins import load_plugins
from vaylix_server.backups.continuous.catalog import time_text
from vaylix_server.backups.continuous.choice import candidates, choose, likeliest, survivors
from vaylix_server.backups.continuous.deletions import Deletions
from vaylix_server.backups.continuous.exported_keys import belongs_to_holder, entries
from vaylix_server.backups.continuous.fetching import RetryingFiles
from vaylix_server.backups.continuous.key_history import KeyHistory, Kind
from vaylix_server.backups.continuous.names import read_key
from vaylix_server.backups.continuous.overview import describe
from vaylix_server.backups.continuous.periods import LateBeginningError
from vaylix_server.backups.continuous.removed_keys import RemovedKeys
from vaylix_server.backups.continuous.restore import install, read_databases, rebuild
from vaylix_server.backups.continuous.verify import find_damage
from vaylix_server.backups.continuous.waiting import await_upload, end_ms
from vaylix_server.cli.tools._common import (
    EXIT_CORRUPT,
    TIME_FORMS,
    PathOption,
    emit,
    errors_reported,
    examples,
    key_provider_option,
    now_ms,
    parse_time,
    progress,
    provider_for,
)
from vaylix_server.cli.tools._config_file import config_path, configured, disabled_plugins
from vaylix_server.settings.quoting import unwrapped
from vaylix_storage import RealVfs
from vaylix_storage.errors import KeyringError, RestorePointError
from vaylix_storage.offline.internal import RestoreTarget

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from vaylix_server.backups.continuous.catalog import Database
    from vaylix_server.backups.continuous.choice import Selector
    from vaylix_server.backups.continuous.deletions import Deletion
    from vaylix_server.backups.continuous.files import BackupFiles
    from vaylix_server.backups.continuous.key_history import Change
    from vaylix_server.backups.continuous.restore import Restored
    from vaylix_server.state.machine import StateMachine
    from vaylix_storage import Batch, Entry


_FRESH_SECONDS: Final = 600
# A write for each line would take longer than the replay.
_WRITE_BYTES: Final = 64 * 1024
_IMPORTED_EXPIRY_MAX: Final = 2**63 - 1
_NAMED_KEYS: Final = 5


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
    help="Read this database, as named by `vaylix backup list`. A URL gets a further database "
    "with each restore, and with each unrelated server. The default is the one that went on "
    "uploading after the others had ended; if that is in doubt, the command asks for this flag.",
)
_time_option = click.option(
    "--to-time", help=f"Take the state at this time, {TIME_FORMS}; the newest when unset."
)
_chain_option = click.option(
    "--chain",
    metavar="NAME",
    help="Read only this upload chain, as named by `vaylix backup list`. Needed when a server and "
    "a copy of its data directory have both uploaded to this URL.",
)


@click.group(
    epilog=examples(
        "vaylix backup verify --config vaylix.toml",
        "vaylix backup restore --config vaylix.toml --target-dir new",
    )
)
def backup() -> None:
    """List, verify, restore and export the continuous backup."""


@backup.command(
    "list",
    epilog=examples(
        "vaylix backup list --config vaylix.toml",
        "vaylix backup list --backup-url backup --backup-key-file backup.key",
    ),
)
@_store_options
def list_command(backup_url: str | None, backup_key_file: Path | None) -> None:
    """Show the databases and their restorable times.

    The times come from the names of the files. `vaylix backup verify` checks their contents.
    """
    with errors_reported():
        files = _open(backup_url, backup_key_file)
        databases = _databases(files)
    _emit(*describe(databases, files.key, with_chains=True))


@backup.command(
    "verify",
    epilog=examples(
        "vaylix backup verify --config vaylix.toml",
        "vaylix backup verify --backup-url backup --backup-key-file backup.key",
    ),
)
@_store_options
@_database_option
@_chain_option
def verify_command(
    backup_url: str | None, backup_key_file: Path | None, database: str | None, chain: str | None
) -> None:
    """Check that the backup is intact, recent and restorable.

    Restores the newest state into a temporary directory, and checks all other files for damage.
    Fails also if the newest file is ten minutes old. Needs as much memory as the server, and space
    for a snapshot in TMPDIR.
    """
    with errors_reported():
        files = _open(backup_url, backup_key_file)
        listed_ms = now_ms()
        chosen = _choose(files, _databases(files), database, likeliest)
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
            _say(f"unusable: {line}")
        if damage:
            click.echo("the newest state can be restored, but some earlier times may not", err=True)
            sys.exit(EXIT_CORRUPT)
        _check_age(restored, listed_ms)
    count = sum(len(each.bases) + each.piece_count for each in chosen.chains.values())
    click.echo(f"the backup restores, and its {count} files are intact", err=True)


@backup.command(
    "restore",
    epilog=examples(
        "vaylix backup restore --backup-url backup --backup-key-file backup.key --target-dir new",
        "vaylix backup restore --config vaylix.toml --target-dir new --to-time '1h ago'",
    ),
)
@_store_options
@click.option("--target-dir", type=PathOption(), required=True, help="Data directory to create.")
@_time_option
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

    For a cluster, restore only on the node whose name sorts first. Start the other nodes with empty
    directories, and add them with `cluster join`.
    """
    time_ms = None if to_time is None else parse_time(to_time)
    provider = provider_for(key_provider, key_file, flag="--target-key-file")
    with errors_reported():
        files = _open(backup_url, backup_key_file)
        target = RestoreTarget(target_dir, RealVfs())
        target.check((), force=force)
        deletions = Deletions(b"", until_ms=time_ms)
        restored = _rebuild(files, database, candidates, chain, time_ms, deletions.apply)
        replaced = install(
            restored, target, provider, now_ms=now_ms(), force=force, progress=progress()
        )
    _note_damage(restored)
    if replaced is not None:
        _say(f"the old target is kept in {replaced}")
    _show(restored)
    _warn_if_within(deletions.interrupted(files, restored))
    _say(f"restored the state of {time_text(restored.time_ms)} into {target_dir}")


@backup.command(
    "export",
    epilog=examples(
        "vaylix backup export --config vaylix.toml --prefix app/ --to-time '1h ago'",
        "vaylix backup export --config vaylix.toml --prefix app/ --deleted-since '1h ago'",
    ),
)
@_store_options
@_time_option
@click.option(
    "--deleted-since",
    metavar="TIME",
    help="Print the keys that commands have removed since this time, and that are still absent at "
    "--to-time, each with its last value. Without --to-time, the export first waits for the next "
    "upload.",
)
@click.option("--prefix", default="", help="Only the keys that begin with this literal text.")
@click.option(
    "--with-holders",
    is_flag=True,
    help="Also print held locks and HTTP sessions. --to-time and --deleted-since leave them out "
    "otherwise, because their holders may have released them since.",
)
@_database_option
@_chain_option
def export_command(
    *,
    backup_url: str | None,
    backup_key_file: Path | None,
    to_time: str | None,
    deleted_since: str | None,
    prefix: str,
    with_holders: bool,
    database: str | None,
    chain: str | None,
) -> None:
    """Print keys as JSON lines, for `vaylix-client import -`.

    Prints nothing if it cannot read the whole state. Needs as much memory as the server.
    """
    time_ms = None if to_time is None else parse_time(to_time)
    since_ms = None if deleted_since is None else parse_time(deleted_since, "--deleted-since")
    with errors_reported():
        files = _open(backup_url, backup_key_file)
        if since_ms is not None:
            removed = RemovedKeys(os.fsencode(prefix), since_ms)
            restored = _rebuild(files, database, survivors, chain, time_ms, removed.apply, since_ms)
            _export_removed(removed, restored, since_ms, with_holders=with_holders)
            return
        deletions = Deletions(os.fsencode(prefix), until_ms=time_ms)
        restored = _rebuild(files, database, survivors, chain, time_ms, deletions.apply)
    _note_damage(restored)
    _warn_if_suspect(restored)
    keyspace, at_ms = restored.machine.keyspace, restored.time_ms
    is_filtered = time_ms is not None and not with_holders
    count = _export(
        (key, entry, is_filtered and belongs_to_holder(keyspace, key, entry, at_ms))
        for key, entry in entries(keyspace, os.fsencode(prefix), at_ms)
    )
    _warn_if_within(deletions.interrupted(files, restored))
    _say(f"exported {_keys(count)} of {restored.database.name} as of {time_text(restored.time_ms)}")


def _export_removed(
    removed: RemovedKeys, restored: Restored, since_ms: int, *, with_holders: bool
) -> None:
    end = time_text(restored.time_ms)
    if since_ms > restored.time_ms:
        raise RestorePointError(
            f"--deleted-since {time_text(since_ms)} is after the end of the period, {end}",
            remedy="choose an earlier time, or a later --to-time, or wait for the next upload",
        )
    _note_damage(restored)
    _warn_if_suspect(restored)
    first_ms, last_ms = restored.time_ms, since_ms

    def found() -> Iterator[tuple[bytes, Entry, bool]]:
        nonlocal first_ms, last_ms
        for key, (time_ms, entry, is_held) in removed.of(restored.machine):
            if with_holders or not is_held:
                first_ms, last_ms = min(first_ms, time_ms), max(last_ms, time_ms)
            yield key, entry, is_held and not with_holders

    if not (count := _export(found())):
        first_ms, last_ms = since_ms, restored.time_ms
    _note_existing(removed.existing_again(restored.machine, restored.time_ms))
    _say(
        f"exported {_keys(count)} of {restored.database.name}, removed between "
        f"{time_text(first_ms)} and {time_text(last_ms)}, and still absent at {end}; "
        "later changes were not examined"
    )


def _note_existing(found: Iterator[tuple[bytes, int]]) -> None:
    """Report the keys that were written again, given with the times of their removals."""
    if not (named := dict(islice(found, _NAMED_KEYS))):
        return
    count, first_ms = len(named), min(named.values())
    for _, time_ms in found:
        count, first_ms = count + 1, min(first_ms, time_ms)
    names = ", ".join(map(os.fsdecode, named)) + (", ..." if count > len(named) else "")
    _note(
        f"left out {_keys(count)} that {'exists' if count == 1 else 'exist'} again: {names}. "
        "`vaylix backup history KEY --values` shows the old values; an export with "
        f"--to-time {time_text(first_ms - 1)} instead of --deleted-since has the state before"
    )


def _export_line(since_ms: int) -> str:
    """Return the running export as it was typed, but with another --deleted-since."""
    context, words = click.get_current_context(), ["vaylix", "backup", "export"]
    if (config := config_path(context)) is not None:
        words += "--config", config
    for name, value in (context.params | {"deleted_since": time_text(since_ms)}).items():
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            flag = f"--{name.replace('_', '-')}"
            words += (flag,) if value is True else (flag, str(value))
    return shlex.join(words)


def _export(found: Iterable[tuple[bytes, Entry, bool]]) -> int:
    """Print keys with their entries, or a note on those to leave out; return how many it prints."""
    lines: list[str] = []
    count = size = 0
    for key, entry, is_left_out in found:
        if is_left_out:
            _note(f"left out {os.fsdecode(key)}, which belongs to a lock; see --with-holders")
            continue
        expires_at_ms = min(entry.expires_at_ms, _IMPORTED_EXPIRY_MAX)
        lines.append(line := encode_line(key, entry.value, entry.kind, expires_at_ms).decode())
        count, size = count + 1, size + len(line)
        if size >= _WRITE_BYTES:
            _emit(*lines)
            lines, size = [], 0
    if lines:
        _emit(*lines)
    return count


@backup.command(
    "history",
    epilog=examples(
        "vaylix backup history app/mode --config vaylix.toml",
        "vaylix backup history app/mode --config vaylix.toml --values",
    ),
)
@click.argument("key")
@_store_options
@click.option("--values", is_flag=True, help="Show the values, too.")
@_database_option
@_chain_option
def history_command(
    *,
    key: str,
    backup_url: str | None,
    backup_key_file: Path | None,
    values: bool,
    database: str | None,
    chain: str | None,
) -> None:
    """List when KEY was written, deleted or cleared, or has expired.

    Replays the whole backup, and needs as much memory as the server.
    """
    with errors_reported():
        files = _open(backup_url, backup_key_file)
        chosen = _choose(files, _databases(files), database, survivors)
        _note(f"the backup ends at {time_text(end_ms(chosen.only(chain)))}")
        history = KeyHistory(files, os.fsencode(key), progress())
        has_hinted = False
        for change in history.changes(chosen.only(chain)):
            _erase_progress()
            _emit(_change_line(change, has_value=values))
            if change.kind in {Kind.DELETED, Kind.CLEARED} and not has_hinted:
                has_hinted = True
                _note("`vaylix backup export --deleted-since TIME` has the last value of each key")
            if (deletion := change.deletion) is not None:
                seconds = (change.time_ms - deletion.first_ms) / 1000
                _note(
                    f"this is part of a deletion that began {seconds} s earlier, and had removed "
                    f"{_keys(deletion.key_count)} by then. The state before it lacks later writes, "
                    "and has keys that were rightly deleted since. For this key alone, take "
                    f"{time_text(change.time_ms - 1)}"
                )
    for line in history.damage:
        _say(f"unusable: {line}")
    if history.damage:
        click.echo("changes may be missing; `vaylix backup verify` checks all files", err=True)
        sys.exit(EXIT_CORRUPT)


def _emit(*lines: str) -> None:
    # Values and names come from clients and nodes. The escapes are those of JSON.
    emit("\n".join(map(escape_controls, lines)).encode(errors="backslashreplace"))


def _erase_progress() -> None:
    """Erase a progress bar on the terminal, also that of an import in the same pipe."""
    if sys.stderr.isatty():
        click.echo("\r\x1b[K", err=True, nl=False)


def _say(line: str) -> None:
    _erase_progress()
    click.echo(escape_controls(line), err=True)


def _warn_if_within(deletion: Deletion | None) -> None:
    if deletion is not None:
        _say(
            "warning: this time is in the middle of a deletion, which had removed "
            f"{_keys(deletion.key_count)} by then; {_state_before(deletion.first_ms)}"
        )


def _state_before(time_ms: int) -> str:
    return f"the state before is --to-time {time_text(time_ms - 1)}"


def _keys(count: int) -> str:
    return "1 key" if count == 1 else f"{count} keys"


def _change_line(change: Change, *, has_value: bool) -> str:
    time_ms, kind, entry, deletion = change
    line = f"{time_text(time_ms)} {kind}"
    if kind in {Kind.DELETED, Kind.CLEARED}:
        line += f"; {_state_before(time_ms if deletion is None else deletion.first_ms)}"
    elif entry is not None:
        line += f" revision={entry.revision} bytes={len(entry.value)}"
        if entry.kind == hashes.KIND:
            line += " type=hash"
        if entry.expires_at_ms:
            line += f" ttl_ms={entry.expires_at_ms - time_ms}"
        if has_value:
            name, value = value_field(entry.value, entry.kind)
            line += f" {name}={msgspec.json.encode(value).decode()}"
    return line


def _note_damage(restored: Restored) -> None:
    for error in restored.damage:
        _note(f"other files replaced {error.path}: {error.reason}")


def _warn_if_suspect(restored: Restored) -> None:
    if restored.is_suspect:
        click.echo("warning: the node of this chain had diverged; the data may be wrong", err=True)


def _open(url: str | None, key_file: Path | None) -> BackupFiles:
    if not url or key_file is None:
        raise click.UsageError("pass --backup-url and --backup-key-file, or a --config with both")
    store = load_plugins(disabled=disabled_plugins()).backup_store(unwrapped(url))
    files = RetryingFiles(store, read_key(key_file), _note)
    click.get_current_context().call_on_close(files.close)
    return files


def _note(text: str) -> None:
    _say(f"note: {text}")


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
    files: BackupFiles, databases: Mapping[str, Database], name: str | None, select: Selector
) -> Database:
    try:
        chosen = choose(databases, name, select)
    except RestorePointError:
        for line in describe(databases, files.key, with_chains=False):
            _say(line)
        raise
    _check_key(files, chosen.name)
    if name is None and (others := ", ".join(sorted(databases.keys() - {chosen.name}))):
        if len(candidates(databases)) == 1:
            _note(f"took {chosen.name}, which has outlived {others}; --database takes another")
        else:
            _say(
                f"warning: took {chosen.name}, and not {others}; a restore would need --database "
                "now. `vaylix backup list` shows their nodes. Give a drill its own --backup-url, "
                "and move away the folder of a database that you no longer need"
            )
    return chosen


def _rebuild(
    files: BackupFiles,
    name: str | None,
    select: Selector,
    chain: str | None,
    time_ms: int | None,
    apply: Callable[[StateMachine, Batch], None],
    since_ms: int | None = None,
) -> Restored:
    begun_ms, databases = now_ms(), _databases(files)
    chosen, is_complete = _choose(files, databases, name, select), False
    waits = since_ms is not None and time_ms is None
    try:
        if waits:
            chosen, is_complete = await_upload(files, chosen, chain, begun_ms, _note)
        restored = rebuild(
            files,
            chosen,
            time_ms=time_ms,
            chain=chain,
            wall_ms=now_ms,
            progress=progress(),
            others=[other for other in databases.values() if other.name != chosen.name],
            apply=None if time_ms is None and since_ms is None else apply,
            since_ms=since_ms,
        )
    except LateBeginningError as error:
        error.remedy = f"replace the export with this one:\n  {_export_line(error.first_ms)}"
        raise
    if is_complete:
        # The chain that was read has all entries, but its node may have uploaded earlier.
        restored.time_ms = max(restored.time_ms, begun_ms)
    elif waits:
        _say(
            f"warning: the backup ends at {time_text(restored.time_ms)}, and no further upload has "
            "come, so later deletions are missing; if a node runs, see its HEALTH and its clock, "
            "and repeat the export"
        )
    return restored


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
    _warn_if_suspect(restored)
    _emit(f"database={restored.database.name}")
    _emit(f"chain={restored.chain}")
    _emit(f"time={time_text(restored.time_ms)}")
    _emit(f"sequence={machine.last_applied}")
    _emit(f"keys={machine.keyspace.key_count(max(now_ms(), machine.last_timestamp_ms))}")
    _emit(f"users={len(machine.access.users)}")
