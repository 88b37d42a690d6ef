"""Sources of lines: arguments, files and pipes."""

from __future__ import annotations

import codecs
import io
import sys
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Final, Protocol, cast

import click

from vaylix_client.errors import invalid_file
from vaylix_client.shell._streams import unreadable_input
from vaylix_protocol import CommandError
from vaylix_protocol.grammar import tokenize
from vaylix_protocol.text_files import text_stream

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from typing import BinaryIO


# No request can be larger than a frame of 8 MiB, so no useful line can be longer.
LINE_BYTES_MAX: Final = 8 * 1024 * 1024
# The text of the published client for a line that is not UTF-8.
NOT_TEXT: Final = "stream did not contain valid UTF-8"


class UnreadableLineError(Exception):
    """One line could not be read; the next one may be fine. The text says why."""


class InputInterruptedError(Exception):
    """The user pressed Ctrl-C at the prompt."""


class LineInput(Protocol):
    """A source of lines."""

    is_interactive: bool
    """Whether a person sees each answer before the next line."""
    is_given: bool
    """Whether the lines are arguments of the command."""
    connects_late: bool
    """Whether the shell connects only for the first line that needs a server."""

    def start(self) -> str | None:
        """Prepare, when the connection is there. Return what the user should know."""
        return None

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
        return


class GivenInput(LineInput):
    """Lines that are there from the start: the arguments of the command."""

    is_interactive = False
    is_given = True
    connects_late = True

    def __init__(self, lines: Iterable[str]) -> None:
        self._lines = iter(lines)

    def read_line(self) -> str | None:
        """See `LineInput`."""
        line = next(self._lines, None)
        return line and _without_stray_cr(line)

    def location(self, line: str) -> str:  # noqa: ARG002 - the user sees it
        """See `LineInput`."""
        return ""

    def confirm(self, question: str) -> bool:
        """See `LineInput`."""
        click.echo(question, nl=False, err=True)  # noqa: TID251 - `filter_stderr` escapes it
        return sys.stdin.readline().strip().lower() in {"y", "yes"}


class PipedInput(LineInput):
    """Lines of a pipe or file: no prompt, no history."""

    is_interactive = False
    is_given = False

    def __init__(self, stream: BinaryIO, *, connects_late: bool = False) -> None:
        self.connects_late = connects_late
        self._batches = _batches_of(stream)
        self._lines: deque[str] = deque()
        self._line_count = 0

    def read_line(self) -> str | None:
        """See `LineInput`."""
        self._line_count += 1
        try:
            self._lines = self._lines or deque(next(self._batches, ()))
        except OSError as error:
            raise unreadable_input(error) from error
        except UnicodeError:
            raise invalid_file(
                "the script is damaged or incomplete UTF-16, and has stopped before line "
                f"{self._line_count}; save the lines from there on as UTF-8, and run them"
            ) from None
        if not self._lines:
            return None
        line = self._lines.popleft()
        if line[1:2] == "\0":
            raise UnreadableLineError("line contains NUL characters; save the text as UTF-8")
        try:
            size = len(line.encode())
        except UnicodeError as error:
            raise UnreadableLineError(NOT_TEXT) from error
        if size > LINE_BYTES_MAX:
            raise UnreadableLineError(f"line is longer than {LINE_BYTES_MAX} bytes")
        # Byte order marks begin a line where files were joined.
        return _without_stray_cr(line.lstrip("\ufeff"))

    def upcoming(self, count: int) -> Iterable[str]:
        """Return up to `count` of the next lines, unchecked, without waiting for input."""
        return islice(self._lines, count)

    def location(self, line: str) -> str:  # noqa: ARG002 - the line may hold a secret
        """See `LineInput`."""
        return f"line {self._line_count}"

    def confirm(self, question: str) -> bool:  # noqa: ARG002 - nobody is asked
        """See `LineInput`."""
        return True


def _batches_of(stream: BinaryIO) -> Iterator[list[str]]:
    """Yield the lines that arrive together, with surrogates for invalid bytes.

    An overlong line lacks its end.
    """
    # The standard input of a program that embeds the shell can be bytes in memory.
    raw = cast("io.RawIOBase", stream)
    file = cast("io.BufferedReader", stream if hasattr(stream, "peek") else io.BufferedReader(raw))
    line, is_cut = "", False
    with text_stream(file) as text:
        for part in codecs.iterdecode(iter(file.read1, b""), text.encoding, "surrogateescape"):
            end, *others = part.split("\n")
            line += "" if is_cut else end
            if others:
                if lines := [line, *others[:-1]][is_cut:]:
                    yield lines
                line, is_cut = others[-1], False
            elif len(line) > LINE_BYTES_MAX:
                yield [line]
                line, is_cut = "", True
    if line:
        yield [line]


def is_one_line(text: str) -> bool:
    """Whether each CR and LF before the end of `text` lies within an operand."""
    # No escape stands for a CR, so each one in a token was typed there.
    text = text.rstrip().replace("\n", "\r")
    if not (count := text.count("\r")):
        return True
    try:
        tokens = [] if text.lstrip().startswith("#") else tokenize(text, is_lenient=True)
    except CommandError:
        return False
    return "".join(tokens).count("\r") == count


def _without_stray_cr(line: str) -> str:
    """Return the line, unless a CR in it may be meant as a line end as well as a space."""
    if "\r" not in line or is_one_line(line):
        return line
    raise UnreadableLineError(
        "line has a CR outside of quotes; remove it, or save the script with LF or CRLF line ends"
    )
