"""`vaylix backup export` and `history`: read keys from the continuous backup."""

from __future__ import annotations

import os
import sys
from itertools import islice
from typing import TYPE_CHECKING, Final

import click
import msgspec

from vaylix_protocol import hashes
from vaylix_protocol.exports import encode_line, value_field
from vaylix_protocol.internal import claim_empty_file, export_writer, join_lines
from vaylix_protocol.times import time_text
from vaylix_server.backups.continuous.recovery.choice import choose
from vaylix_server.backups.continuous.recovery.request import Request
from vaylix_server.backups.continuous.undo.deletions import Deletions
from vaylix_server.backups.continuous.undo.exported_keys import belongs_to_holder, entries
from vaylix_server.backups.continuous.undo.key_history import KeyHistory, Kind
from vaylix_server.backups.continuous.undo.removed_keys import RemovedKeys
from vaylix_server.cli.tools._backup_output import (
    erase_progress,
    keys_text,
    note,
    note_damage,
    say,
    show_reach,
    state_before,
    warn_if_within,
)
from vaylix_server.cli.tools._backup_remedy import alternatives_as_lines
from vaylix_server.cli.tools._backup_source import (
    announce_choice,
    chain_option,
    database_option,
    list_databases,
    open_backup,
    read_state,
    store_options,
    strict_option,
    time_option,
)
from vaylix_server.cli.tools._common import (
    EXIT_CORRUPT,
    emit,
    errors_reported,
    examples,
    parse_time,
    progress,
    write_escaped,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from vaylix_server.backups.continuous.recovery.restore import Restored
    from vaylix_server.backups.continuous.undo.key_history import KeyChange
    from vaylix_storage import Entry


_IMPORTED_EXPIRY_MAX: Final = 2**63 - 1
_NAMED_KEYS: Final = 5


@click.command(
    "export",
    epilog=examples(
        "vaylix backup export --config vaylix.toml --prefix app/ --to-time '1h ago'",
        "vaylix backup export --config vaylix.toml --prefix app/ --deleted-since '1h ago'",
    ),
)
@store_options
@time_option
@click.option(
    "--deleted-since",
    metavar="TIME",
    help="Print the keys that commands have removed since this time, and that are still absent at "
    "--to-time or now, each with its last value.",
)
@click.option("--prefix", default="", help="Only the keys that begin with this literal text.")
@click.option(
    "--with-holders",
    is_flag=True,
    help="Also print held locks and HTTP sessions. --to-time and --deleted-since leave them out "
    "otherwise, because their holders may have released them since.",
)
@database_option
@chain_option
@strict_option
def export_command(  # noqa: PLR0913 - one for each flag
    *,
    backup_url: str | None,
    backup_key_file: Path | None,
    to_time: str | None,
    deleted_since: str | None,
    prefix: str,
    with_holders: bool,
    database: str | None,
    chain: str | None,
    strict: bool,
) -> None:
    """Print keys as JSON lines, for `vaylix-client import -`.

    Prints nothing if it cannot read the whole state. Needs as much memory as the server.
    """
    time_ms = None if to_time is None else parse_time(to_time)
    since_ms = None if deleted_since is None else parse_time(deleted_since, "--deleted-since")
    request = Request(
        database=database, chain=chain, time_ms=time_ms, since_ms=since_ms, is_strict=strict
    )
    with errors_reported():
        files = open_backup(backup_url, backup_key_file)
        if since_ms is not None:
            removed = RemovedKeys(os.fsencode(prefix), since_ms)
            restored = read_state(files, request, removed.apply)
            _export_removed(removed, restored, since_ms, with_holders=with_holders)
            return
        deletions = Deletions(os.fsencode(prefix), until_ms=time_ms)
        restored = read_state(files, request, deletions.apply)
    note_damage(restored)
    show_reach(restored)
    keyspace, at_ms = restored.machine.keyspace, restored.time_ms
    is_filtered = time_ms is not None and not with_holders
    count = _export(
        (key, entry, is_filtered and belongs_to_holder(keyspace, key, entry, at_ms))
        for key, entry in entries(keyspace, os.fsencode(prefix), at_ms)
    )
    warn_if_within(deletions.interrupted(files, restored))
    say(f"exported {keys_text(count)} of {restored.database.name} as of {time_text(at_ms)}")


def _export_removed(
    removed: RemovedKeys, restored: Restored, since_ms: int, *, with_holders: bool
) -> None:
    end = time_text(restored.time_ms)
    note_damage(restored)
    show_reach(restored)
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
    say(
        f"exported {keys_text(count)} of {restored.database.name}, removed between "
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
    note(
        f"left out {keys_text(count)} that {'exists' if count == 1 else 'exist'} again: {names}. "
        "`vaylix backup history KEY --values` shows the old values; an export with "
        f"--to-time {time_text(first_ms - 1)} instead of --deleted-since has the state before"
    )


def _export(found: Iterable[tuple[bytes, Entry, bool]]) -> int:
    """Print keys with their entries, or a note on those to leave out; return how many it prints."""
    count = 0
    claim_empty_file(sys.stdout)
    with export_writer(write_escaped) as write:
        for key, entry, is_left_out in found:
            if is_left_out:
                note(f"left out {os.fsdecode(key)}, which belongs to a lock; see --with-holders")
                continue
            expires_at_ms = min(entry.expires_at_ms, _IMPORTED_EXPIRY_MAX)
            line = encode_line(key, entry.value, entry.kind, expires_at_ms)
            write(join_lines(line.decode()).encode())
            count += 1
    return count


@click.command(
    "history",
    epilog=examples(
        "vaylix backup history app/mode --config vaylix.toml",
        "vaylix backup history app/mode --config vaylix.toml --values",
    ),
)
@click.argument("key")
@store_options
@click.option("--values", is_flag=True, help="Show the values, too.")
@database_option
@chain_option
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
    request = Request(database=database, chain=chain)
    with errors_reported(), alternatives_as_lines(request):
        files = open_backup(backup_url, backup_key_file)
        databases = list_databases(files)
        announce_choice(files, databases, database)
        chosen = choose(databases, request).only(chain)
        note(f"the backup ends at {time_text(chosen.end_ms)}")
        history = KeyHistory(files, os.fsencode(key), progress())
        has_hinted = False
        for change in history.changes(chosen, request):
            erase_progress()
            emit(_change_line(change, has_value=values))
            if change.kind in {Kind.DELETED, Kind.CLEARED} and not has_hinted:
                has_hinted = True
                note("`vaylix backup export --deleted-since TIME` has the last value of each key")
            if (deletion := change.deletion) is not None:
                seconds = (change.time_ms - deletion.first_ms) / 1000
                note(
                    f"this is part of a deletion that began {seconds} s earlier, and had removed "
                    f"{keys_text(deletion.key_count)} by then. The state before it lacks later "
                    "writes, and has keys that were rightly deleted since. For this key alone, "
                    f"take {time_text(change.time_ms - 1)}"
                )
    for line in history.damage:
        say(f"unusable: {line}")
    if history.damage:
        say("changes may be missing; `vaylix backup verify` checks all files")
        sys.exit(EXIT_CORRUPT)


def _change_line(change: KeyChange, *, has_value: bool) -> str:
    time_ms, kind, entry, deletion = change
    line = f"{time_text(time_ms)} {kind}"
    if kind in {Kind.DELETED, Kind.CLEARED}:
        line += f"; {state_before(time_ms if deletion is None else deletion.first_ms)}"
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
