"""Sources of lines: arguments, files and pipes."""

from __future__ import annotations

import io
import re
import sys
from typing import TYPE_CHECKING, Final, Protocol, cast

import click

from vaylix_client.errors import invalid_file
from vaylix_client.shell._streams import unreadable_input
from vaylix_protocol.text_files import text_stream

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from typing import BinaryIO


# No request can be larger than a frame of 8 MiB, so no useful line can be longer.
LINE_BYTES_MAX: Final = 8 * 1024 * 1024
# The text of the published client for a line that is not UTF-8.
NOT_TEXT: Final = "stream did not contain valid UTF-8"
# A comment, or a command up to a CR outside of quotes.
_UP_TO_CR: Final = re.compile(
    r"""( [^\S\r]*+ \# [^\r]*+
        | (?: "(?:[^"\\]++|\\.)*+"? | (?<!\S)'[^']*+'(?!\S) | [^\r] )*+ ) \r""",
    re.DOTALL | re.VERBOSE,
)


def split_at_cr(line: str) -> list[str]:
    """Return the lines of a text without LF. A CR ends a line, unless it is in quotes.

    Universal newlines would run the rest of a quoted value as a command.
    """
    lines, start, line = [], 0, line.removesuffix("\r")
    while line.find("\r", start) >= 0 and (found := _UP_TO_CR.match(line, start)):
        lines.append(found[1])
        start = found.end()
    return [*lines, line[start:]]


class UnreadableLineError(Exception):
    """One line could not be read; the next one may be fine. The text says why."""


class InputInterruptedError(Exception):
    """The user pressed Ctrl-C at the prompt."""


class LineInput(Protocol):
    """A source of lines."""

    is_interactive: bool
    """Whether a person sees each answer before the next line."""
    is_given: bool
    """Whether the lines are arguments of the command, so that it need not connect for them."""

    def start(self) -> str | None:
        """Prepare, when the connection is there. Return what the user should know."""

    def read_line(self) -> str | None:
        """Return the next line, `None` at the end.

        Raise `UnreadableLineError`, `InputInterruptedError`, `StreamError`.
        """

    def location(self, line: str) -> str:
        """Return how messages call the line that was read last; they may end up in a log."""

    def confirm(self, question: str) -> bool:
        """Return whether the person agrees. Called only at a terminal, and not in a script."""

    def finish(self) -> None:
        """Save the history, if there is one; called at a normal end only."""


class GivenInput:
    """Lines that are there from the start: the arguments of the command."""

    is_interactive = False
    is_given = True

    def __init__(self, lines: Iterable[str]) -> None:
        self._lines = iter(lines)

    def start(self) -> str | None:
        """Nothing to prepare."""
        return None

    def read_line(self) -> str | None:
        """See `LineInput`."""
        return next(self._lines, None)

    def location(self, line: str) -> str:  # noqa: ARG002 - the user sees it
        """See `LineInput`."""
        return ""

    def confirm(self, question: str) -> bool:
        """See `LineInput`."""
        click.echo(question, nl=False, err=True)
        return sys.stdin.readline().strip().lower() in {"y", "yes"}

    def finish(self) -> None:
        """Nothing to keep."""


class PipedInput:
    """Lines of a pipe or file: no prompt, no history."""

    is_interactive = False
    is_given = False

    def __init__(self, stream: BinaryIO) -> None:
        self._lines = _lines_of(stream)
        self._line_count = 0

    def start(self) -> str | None:
        """Nothing to prepare."""
        return None

    def read_line(self) -> str | None:
        """See `LineInput`."""
        self._line_count += 1
        if (line := next(self._lines, None)) is None:
            return None
        if line[1:2] == "\0":
            raise UnreadableLineError("line contains NUL characters; save the text as UTF-8")
        try:
            size = len(line.encode())
        except UnicodeError as error:
            raise UnreadableLineError(NOT_TEXT) from error
        if size > LINE_BYTES_MAX:
            raise UnreadableLineError(f"line is longer than {LINE_BYTES_MAX} bytes")
        # Where files were joined, a mark can also stand in the middle.
        return line.removeprefix("\ufeff")

    def location(self, line: str) -> str:  # noqa: ARG002 - the line may hold a secret
        """See `LineInput`."""
        return f"line {self._line_count}"

    def confirm(self, question: str) -> bool:  # noqa: ARG002 - nobody is asked
        """See `LineInput`."""
        return True

    def finish(self) -> None:
        """Nothing to keep."""


def _lines_of(stream: BinaryIO) -> Iterator[str]:
    """Yield the lines, with surrogates for invalid bytes. An overlong line lacks its end."""
    # The standard input of a program that embeds the shell can be bytes in memory.
    buffered = (
        stream if hasattr(stream, "peek") else io.BufferedReader(cast("io.RawIOBase", stream))
    )
    try:
        with text_stream(
            cast("io.BufferedReader", buffered), newline="\n", errors="surrogateescape"
        ) as text:
            while line := text.readline(LINE_BYTES_MAX + 1):
                if len(line) <= LINE_BYTES_MAX:
                    yield from split_at_cr(line.removesuffix("\n"))
                    continue
                yield line
                while line and not line.endswith("\n"):
                    line = text.readline(LINE_BYTES_MAX)
    except OSError as error:
        raise unreadable_input(error) from error
    except UnicodeError:
        raise invalid_file("the script is damaged or incomplete UTF-16; save it as UTF-8") from None
