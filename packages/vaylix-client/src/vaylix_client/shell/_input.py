"""Sources of lines: arguments, files and pipes."""

from __future__ import annotations

import io
import re
import sys
from typing import TYPE_CHECKING, Final, Protocol

import click

from vaylix_client.shell._streams import unreadable_input
from vaylix_protocol.grammar import ROOT_WORDS
from vaylix_protocol.text_files import TextFileError, decode_text, marked_encoding

if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import BinaryIO


# No request can be larger than a frame of 8 MiB, so no useful line can be longer.
LINE_BYTES_MAX: Final = 8 * 1024 * 1024
# The text of the published client for a line that is not UTF-8.
NOT_TEXT: Final = "stream did not contain valid UTF-8"
# UTF-16 has to be read whole to find its line ends.
_UTF16_BYTES_MAX: Final = 64 * 1024 * 1024
# A comment or a command up to a CR outside quotes, and the word after it.
_CR_THEN_WORD: Final = re.compile(
    r'\s*+(?:#[^\r]*+|(?:[^"\r]++|"(?:[^"\\]++|\\.)*+")*+)\r\s*+(\S+)', re.DOTALL
)


def ends_lines_with_cr(start: str) -> bool:
    """Whether a script ends its lines with CR alone, by its text up to and with the first LF.

    In a script with LF, a CR separates words or is part of a quoted value.
    """
    found = _CR_THEN_WORD.match(start)
    if found is None:
        return False
    return not start.endswith("\n") or found[1].lower() in ROOT_WORDS or found[1][0] == "#"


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
        self._stream = stream
        self._line_count = 0
        # For a script with CR line ends: what was read ahead, with LF in their place.
        self._converted: io.BytesIO | None = None

    def start(self) -> str | None:
        """Nothing to prepare."""
        return None

    def read_line(self) -> str | None:
        """See `LineInput`."""
        line = self._read(LINE_BYTES_MAX + 1)
        if self._line_count == 0 and marked_encoding(line)[0] != "utf-8":
            line = self._recode(line)
        if self._line_count == 0 and ends_lines_with_cr(line.decode("utf-8-sig", "replace")):
            self._converted = _with_lf(line)
            line = self._read(LINE_BYTES_MAX + 1)
        self._line_count += 1
        if not line:
            return None
        if len(line) > LINE_BYTES_MAX:
            while line and not line.endswith(b"\n"):
                line = self._read(LINE_BYTES_MAX)
            raise UnreadableLineError(f"line is longer than {LINE_BYTES_MAX} bytes")
        if line[1:2] == b"\0":
            raise UnreadableLineError("line contains NUL characters; save the text as UTF-8")
        try:
            # Where files were joined, a mark can also stand in the middle.
            return line.decode().removeprefix("\ufeff")
        except UnicodeDecodeError as error:
            raise UnreadableLineError(NOT_TEXT) from error

    def location(self, line: str) -> str:  # noqa: ARG002 - the line may hold a secret
        """See `LineInput`."""
        return f"line {self._line_count}"

    def confirm(self, question: str) -> bool:  # noqa: ARG002 - nobody is asked
        """See `LineInput`."""
        return True

    def finish(self) -> None:
        """Nothing to keep."""

    def _read(self, bytes_max: int) -> bytes:
        if self._converted is None:
            return self._read_stream(bytes_max)
        line = self._converted.readline(bytes_max)
        if len(line) < bytes_max and not line.endswith(b"\n"):
            self._converted = _with_lf(line + self._read_stream(bytes_max))
            line = self._converted.readline(bytes_max)
        return line

    def _read_stream(self, bytes_max: int) -> bytes:
        try:
            return self._stream.readline(bytes_max)
        except OSError as error:
            raise unreadable_input(error) from error

    def _recode(self, first: bytes) -> bytes:
        """Convert the whole input from UTF-16 to UTF-8, and return its first line."""
        data = first + self._stream.read(_UTF16_BYTES_MAX + 1)
        if len(data) > _UTF16_BYTES_MAX:
            self._stream = io.BytesIO()
            raise UnreadableLineError("the input is too long for UTF-16; save it as UTF-8")
        try:
            text = decode_text(data, "the input")
        except TextFileError as error:
            self._stream = io.BytesIO()
            raise UnreadableLineError(str(error)) from None
        self._stream = io.BytesIO(text.encode())
        return self._read(LINE_BYTES_MAX + 1)


def _with_lf(data: bytes) -> io.BytesIO:
    return io.BytesIO(data.replace(b"\r\n", b"\n").replace(b"\r", b"\n"))
