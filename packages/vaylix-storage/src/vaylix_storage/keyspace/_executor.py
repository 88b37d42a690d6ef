"""Passes commands to the native executor, and those that it does not know to the reference."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from vaylix_storage import commands as c
from vaylix_storage.keyspace._forms import IS_NATIVE

if TYPE_CHECKING or IS_NATIVE:
    from vaylix_storage.keyspace.native import _native

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_storage.keyspace._results import Result


def apply_natively(
    table: object,
    commands: Sequence[c.Command],
    now_ms: int,
    results: list[Result] | None,
    *,
    reply_bytes_max: int,
    reference: Callable[[Sequence[c.Command], int, list[Result] | None], None],
) -> None:
    """Carry out commands on a native table, and append their results unless `results` is None."""
    try:
        encoded = c.encode_commands(commands)
    except (OverflowError, TypeError, msgspec.EncodeError):
        # No log could hold them, but the reference takes numbers of any size.
        reference(commands, now_ms, results)
        return
    position, offset = 0, c.first_command_offset(encoded, len(commands))
    while position < len(commands):
        count, offset = _native.apply_native(
            table, encoded, offset, now_ms, results, reply_bytes_max
        )
        position += count
        if position < len(commands):
            reference((commands[position],), now_ms, results)
            position += 1
            offset = _native.skip_command(encoded, offset)


def are_native(commands: bytes, offset: int, count: int) -> bool:
    """Return whether exactly `count` native commands stand between `offset` and the end."""
    return _native.are_native(commands, offset, count)


def replay_natively(table: object, commands: bytes, offset: int, now_ms: int) -> None:
    """Carry out commands for which `are_native` holds, without results."""
    _native.apply_native(table, commands, offset, now_ms, None, c.U64_MAX)


def execute_natively(
    table: object, commands: bytes, offset: int, now_ms: int, reply_bytes_max: int
) -> bytes:
    """Do the same, and return the encoded results."""
    return _native.execute_native(table, commands, offset, now_ms, reply_bytes_max)
