"""Operands of a single command that come from a file or the standard input."""

from __future__ import annotations

import sys
from contextlib import nullcontext
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from vaylix_client._base.os_errors import describe_os_error
from vaylix_client.errors import unusable_file
from vaylix_client.shell._input import LINE_BYTES_MAX
from vaylix_client.shell._streams import unreadable_input

if TYPE_CHECKING:
    from collections.abc import Iterator


# The commands that take a dump; without one they read it from the standard input.
_TAKES_DUMP: Final = (["restore"], ["restore", "check"], ["backup", "verify"])


def piped_dump(words: tuple[str, ...]) -> Iterator[bytes] | None:
    """Return the blocks of the dump that `restore` and its relatives get from a file or pipe."""
    takes_dump = [word.lower() for word in words] in _TAKES_DUMP
    if not takes_dump or sys.stdin is None or sys.stdin.isatty():
        return None
    blocks = _input_blocks()
    first = next(blocks, None)
    return None if first is None else chain([first], blocks)


def _input_blocks() -> Iterator[bytes]:
    from vaylix_client._commands.dumps import text_blocks  # noqa: PLC0415 - slow to load

    try:
        yield from text_blocks(sys.stdin.buffer, "the dump on the standard input")
    except OSError as error:
        raise unreadable_input(error) from error


def with_empty_value(words: tuple[str, ...]) -> tuple[str, ...]:
    """Add a placeholder for the value of `--value-file`, which no line of text could hold."""
    match words:
        case (name, key, *options) if name.lower() in {"set", "setnx"}:
            return (name, key, "", *options)
    raise click.UsageError("--value-file goes with one command: set KEY [OPTION]... or setnx KEY")


def read_value(path: str) -> bytes:
    """Return the bytes of a file, or of the standard input for `-`. Raise `ConfigurationError`."""
    name = "the standard input" if path == "-" else f"the file {path}"
    try:
        with nullcontext(sys.stdin.buffer) if path == "-" else Path(path).open("rb") as file:
            value = file.read(LINE_BYTES_MAX + 1)
    except OSError as error:
        raise unusable_file(f"{name}: {describe_os_error(error)}") from error
    if len(value) > LINE_BYTES_MAX:
        why = f"{name} has more than the {LINE_BYTES_MAX} bytes that a request can hold"
        raise unusable_file(why, "split the value")
    return value
