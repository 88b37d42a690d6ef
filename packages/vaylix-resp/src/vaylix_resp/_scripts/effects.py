"""Checks the commands and writes that the worker reports, and applies the writes.

The worker is not trusted. Writes count only if all are to keys that a script which may write has
declared, and the user may make them and call all commands.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol.hashes import checked_pages
from vaylix_resp._commands._entries import content_of
from vaylix_resp._commands._table import find_command
from vaylix_resp._scripts.messages import command_words_max
from vaylix_resp._scripts.process import InvalidResultError
from vaylix_resp._wire.values import Error, error_of

if TYPE_CHECKING:
    from vaylix_resp._commands._excerpt import Excerpt
    from vaylix_resp._jobs.evaluation import TimeSlice
    from vaylix_resp._jobs.job import Script
    from vaylix_resp._scripts.messages import Arguments, Outcome, Write
    from vaylix_server.wire_protocols import Client


def check_writes(excerpt: Excerpt, scripts: list[Script], outcome: Outcome) -> None:
    """Raise InvalidResultError unless these scripts can have made the writes."""
    unwritten: set[bytes] = set()
    for script in scripts:
        if not script.is_read_only:
            for key in script.keys:
                unwritten.add(key)
    for write in outcome.writes:
        key, value = write.key, write.value
        if key not in unwritten or (value is not None and len(value) > excerpt.value_bytes_max):
            raise InvalidResultError
        unwritten.remove(key)
    if outcome.moves:
        # The write of each of these keys replaces whatever a rename leaves there.
        replaced = {
            each.key for each in outcome.writes if each.is_deleted or each.value is not None
        }
        if not all(
            source != other and {source, other} <= replaced for source, other in outcome.moves
        ):
            raise InvalidResultError


def note_changes(scripts: list[Script], outcome: Outcome) -> None:
    """Set the `changed_keys` of scripts; InvalidResultError unless they explain all writes."""
    written = {write.key for write in outcome.writes}
    unexplained = written.copy()
    if len(outcome.changes) not in (0, len(scripts)):
        raise InvalidResultError
    for index, script in enumerate(scripts):
        # Without a report, no two scripts have a key in common.
        keys = written.intersection(() if script.is_read_only else script.keys)
        if outcome.changes:
            keys.intersection_update(outcome.changes[index])
        script.changed_keys = list(keys)
        unexplained -= keys
    if unexplained:
        raise InvalidResultError


async def check_hashes(outcome: Outcome, slice_: TimeSlice) -> None:
    """Raise InvalidResultError for a malformed hash, since readers trust those that are stored."""
    try:
        for write in outcome.writes:
            if write.kind and write.value is not None:
                for _ in checked_pages(write.value):
                    await slice_.end_if_over()
    except ValueError:
        raise InvalidResultError from None


async def refusal_of(
    client: Client, script: Script, outcome: Outcome, slice_: TimeSlice
) -> Error | None:
    """Return why the user may not do what one script has done; may raise InvalidResultError."""
    if sum(map(len, outcome.commands)) > command_words_max(len(script.keys)):
        raise InvalidResultError
    declared = set(script.keys)
    moved = {destination for _, destination in outcome.moves}
    for arguments in (*outcome.commands, *[_command_of(each, moved) for each in outcome.writes]):
        if (refusal := _refusal(client, declared, arguments)) is not None:
            return refusal
        await slice_.end_if_over()
    return None


def apply_writes(excerpt: Excerpt, outcome: Outcome) -> None:
    """Carry out writes that were checked. A hot key is written once for all scripts."""
    entries = excerpt.entries
    entries.moves += outcome.moves
    renamed = {source for source, _ in outcome.moves}
    for write in outcome.writes:
        key, value, expires_at_ms = write.key, write.value, write.expires_at_ms
        if value is not None:
            entries.put(key, content_of(value, write.kind), expires_at_ms)
            if write.is_deleted:
                entries.delete(key)
        elif write.is_deleted:
            entries.delete(key)
            if key in renamed:
                entries.last.forget(key)
        elif not expires_at_ms:
            entries.persist(key)
        elif entries.get(key) is not None:
            entries.expire(key, expires_at_ms)


def _command_of(write: Write, moved: set[bytes]) -> Arguments:
    """Return a command that needs the same permission as a write."""
    if write.value is None or write.is_deleted:
        return b"DEL" if write.is_deleted else b"PERSIST", write.key
    # The memory limit refuses SET. Whether these two add data shows only at the commit.
    return (b"DEL", write.key) if write.kind or write.key in moved else (b"SET", write.key, b"")


def _refusal(client: Client, declared: set[bytes], arguments: Arguments) -> Error | None:
    try:
        command = find_command(arguments)
    except Error:
        command = None
    if command is None or not declared.issuperset(command.keys(arguments)):
        raise InvalidResultError
    for needed in command.needs(arguments):
        if (refusal := client.refusal(needed)) is not None:
            return error_of(refusal)
    return None
