"""Keeps secrets and control characters out of line output. Only for other Vaylix packages."""

from __future__ import annotations

import io
import os
import shlex
import stat
import sys
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, TextIO

from vaylix_protocol._escapes import escape_controls, listed_name, quote
from vaylix_protocol._url_secrets import without_credentials

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

__all__ = [
    "EscapingCommand",
    "claim_empty_file",
    "draw_progress",
    "export_writer",
    "filter_stderr",
    "join_lines",
    "listed_name",
    "notes_of",
    "progress_stream",
    "quote",
    "say",
    "shell_word",
]

# Linux puts a write of this size into a pipe whole, or not at all.
_PIPE_BYTES: Final = 4096


@contextmanager
def export_writer(write: Callable[[bytearray], object]) -> Iterator[Callable[[bytes], None]]:
    """Yield the function that takes a line of JSON. Each `write` but the last ends within a line.

    So an exporter that is killed leaves invalid JSON, which no reader takes for a whole export.
    """
    data = bytearray()

    def add(line: bytes) -> None:
        data.extend(line + b"\n")
        while len(data) > _PIPE_BYTES:
            is_line_end = b"\n" in data[_PIPE_BYTES - 1 : _PIPE_BYTES + 1]
            write(chunk := data[: _PIPE_BYTES - 2 if is_line_end else _PIPE_BYTES])
            del data[: len(chunk)]

    yield add
    write(data)


def claim_empty_file(stream: TextIO) -> bool:
    """Return whether the stream is an empty file, as after `>`, and make such a file private."""
    is_empty = False
    # The file may belong to another user, or lie on a file system without modes.
    with suppress(OSError):
        status = os.fstat(stream.fileno())
        is_empty = stat.S_ISREG(status.st_mode) and not status.st_size
        if is_empty and os.chmod in os.supports_fd:
            os.chmod(stream.fileno(), stat.S_IRUSR | stat.S_IWUSR)  # noqa: PTH101
    return is_empty


def join_lines(*lines: str) -> str:
    """Return one text with exactly these lines; a line break within a line is escaped."""
    return "\n".join(map(escape_controls, lines))


def say(*lines: str) -> None:
    """Write lines to standard error, if that is possible."""
    if sys.stderr is not None:
        with suppress(OSError):
            sys.stderr.write(f"{join_lines(*lines)}\n")
            sys.stderr.flush()


def notes_of(error: BaseException) -> list[str]:
    """Return the lines that `add_note` has put below an error, such as commands to run.

    The message itself is one line, so that users' text in it cannot pass for such a command.
    """
    return getattr(error, "__notes__", [])


class EscapingCommand:
    """A mixin for the main click command of a program: each error is one line, and then its notes.

    `filter_stderr` cannot tell a line break in a quoted argument from those of click.
    """

    def make_context(self, *args: object, **kwargs: object) -> Any:  # noqa: ANN401 - of click
        """Parse the arguments."""
        with _escaped_click_error():
            return super().make_context(*args, **kwargs)  # type: ignore[misc]

    def invoke(self, ctx: Any) -> object:  # noqa: ANN401 - of click
        """Run the command, or parse and run a subcommand."""
        with _escaped_click_error():
            return super().invoke(ctx)  # type: ignore[misc]


@contextmanager
def _escaped_click_error() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        # By name, since this package does not depend on click. The other class has a help text.
        kinds = {kind.__name__ for kind in type(error).__mro__}
        if "ClickException" in kinds and "NoArgsIsHelpError" not in kinds:
            vars(error)["message"] = join_lines(vars(error)["message"], *notes_of(error))
        raise


def filter_stderr() -> None:
    """Hide credentials and escape control characters in all that is written to `sys.stderr`.

    That includes the usage errors of click, which quote arguments, and tracebacks.
    """
    if sys.stderr is not None:
        sys.stderr = _Filtered(sys.stderr)


def progress_stream() -> TextIO:
    """Return standard error without the filter, for a progress bar: it must move the cursor."""
    return sys.stderr.stream if isinstance(sys.stderr, _Filtered) else sys.stderr


def draw_progress(text: str) -> None:
    """Write a text that moves the cursor to standard error. The caller escapes users' text."""
    print(text, end="", file=progress_stream(), flush=True)


def shell_word(word: str) -> str:
    """Return a word for a command line that an error proposes, safe from escaping and redaction.

    A word with a secret becomes a placeholder that no shell runs.
    """
    if without_credentials(word) != word:
        return "(as typed)"
    if word.isprintable():
        return shlex.quote(word)
    data = word.encode(sys.getfilesystemencoding(), sys.getfilesystemencodeerrors())
    escaped = (chr(b) if bytes([b]).isalnum() else f"\\x{b:02x}" for b in data)
    return f"$'{''.join(escaped)}'"


class _Filtered(io.TextIOBase):
    """Has no `buffer`, so that click cannot write past it."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        self.stream.write(escape_controls(without_credentials(text), kept="\n"))
        return len(text)

    def flush(self) -> None:
        self.stream.flush()

    def fileno(self) -> int:
        return self.stream.fileno()

    def isatty(self) -> bool:
        return self.stream.isatty()
