"""The output of the shell: results, refusals and messages."""

from __future__ import annotations

import io
import json
import re
import shutil
from contextlib import contextmanager, suppress
from itertools import chain, islice
from operator import call
from typing import TYPE_CHECKING, Final

from vaylix_client.hints import remedy_for
from vaylix_client.shell._reports import format_report
from vaylix_client.shell._streams import (
    StreamError,
    shares_standard_error,
    unwritable_output,
    whole_output,
)
from vaylix_protocol import Entries, ErrorReply, ShowBackups, ShowLocks, Value, without_credentials
from vaylix_protocol.grammar import OutputMode, escape_controls, format_reply
from vaylix_protocol.internal import join_lines, listed_name, notes_of, quote, say

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from typing import TextIO

    from vaylix_client.errors import ClientError
    from vaylix_protocol import Command, Reply, ScanPage


_PADDING: Final = re.compile(" +$", re.MULTILINE)
_PARTS_PER_WRITE: Final = 4096
_QUOTED_KEYS: Final = "warning: a quoted line is not the key itself; scripts need --output quoted"


class Screen:
    """Results go to `out`. With `is_strict`, refusals go to standard error.

    On a terminal entries are tables, if no `output` was asked for. Control characters are escaped,
    since stored text could otherwise rewrite the screen, or pass for another line. Only values and
    JSON reach a file or pipe unchanged.

    JSONL, RAW and QUOTED are for programs, and therefore quiet. With JSONL a refusal is a result,
    too; with the other two it never is.
    """

    def __init__(
        self,
        out: TextIO,
        *,
        output: OutputMode | None = None,
        is_quiet: bool = False,
        is_strict: bool = False,
    ) -> None:
        self._out = out
        self._is_terminal = out.isatty()
        self._output = output or (OutputMode.TABLE if self._is_terminal else OutputMode.PLAIN)
        self._has_only_data = output in {OutputMode.RAW, OutputMode.QUOTED}
        self._is_quiet = is_quiet or self._has_only_data or output is OutputMode.JSONL
        self.is_strict = is_strict
        self.has_json = output in {OutputMode.JSON, OutputMode.JSONL}
        self._shows_reports = output is None and self._is_terminal
        self._flushes = True
        is_utf8 = output in {OutputMode.JSON, OutputMode.QUOTED}
        if is_utf8 and isinstance(out, io.TextIOWrapper) and not self._is_terminal:
            # Readers of these expect UTF-8, whatever the code page of the system is.
            out.reconfigure(encoding="utf-8", errors=out.errors)

    def with_output(self, output: OutputMode) -> Screen:
        """Return a screen like this one, in another mode."""
        return Screen(self._out, output=output, is_quiet=self._is_quiet, is_strict=self.is_strict)

    def separate(self) -> None:
        """Write an empty line between results of several lines; JSONL has none."""
        if self._output is not OutputMode.JSONL:
            self.write("")

    def log(self, topic: str, text: str) -> None:
        """Report what the shell does, unless it is quiet."""
        self.note(escape_controls(f"[INFO] [{topic}] {text}"))

    def note(self, text: str) -> None:
        """Write a text that is no result, unless the shell is quiet."""
        if not self._is_quiet:
            self.write(*without_credentials(text).split("\n"))

    def show(self, reply: Reply) -> None:
        """Write a result."""
        if isinstance(reply, Value) and self._output is OutputMode.RAW and not self._is_terminal:
            self._write_bytes(reply.data)
            return
        text = format_reply(reply, self._output)
        if isinstance(reply, Entries) and self._output is OutputMode.TABLE and self._is_terminal:
            # Values may wrap around in a narrow window, the line below the header need not.
            lines = text.split("\n")
            lines[1] = lines[1][: shutil.get_terminal_size().columns]
            text = "\n".join(lines)
        if self._is_terminal:
            # The padding of a table would wrap around in a narrow window.
            text = _PADDING.sub("", escape_controls(text, kept="\n\t"))
        self._write_text(text)

    def show_all(self, replies: Iterable[Reply]) -> None:
        """Write results with one flush."""
        self._flushes = False
        for reply in replies:
            self.show(reply)
        self._flushes = True
        self._write_text("", end="")

    def show_answer(self, command: Command, reply: Reply) -> None:
        """Write the result of a command; a few have a layout of their own on a terminal."""
        if (
            self._shows_reports
            and isinstance(reply, Entries)
            and (lines := format_report(command, reply))
        ):
            self.write(*lines)
        else:
            self.show(reply)
        if self._shows_reports and isinstance(command, ShowBackups):
            self.hint('"report backups" also shows the continuous backup, and all nodes')
        if self._shows_reports and isinstance(command, ShowLocks):
            self.hint('these are lockouts after failed logins; "holder --prefix" lists held locks')

    def show_document(self, document: Mapping[str, object], *lines: str) -> None:
        """Write a result of the shell's own: `document` in the JSON modes, else `lines`.

        The text is written in parts. A function in `document` is called when its value is due.
        """
        parts: Iterator[str] = (f"{escape_controls(line)}\n" for line in lines)
        if self.has_json:
            indent, colon = (2, ": ") if self._output is OutputMode.JSON else (None, ":")
            encoder = json.JSONEncoder(indent=indent, separators=(",", colon), default=call)
            parts = chain(encoder.iterencode(document), "\n")
        while text := "".join(islice(parts, _PARTS_PER_WRITE)):
            self._write_text(text, end="")

    @property
    def takes_long_values(self) -> bool:
        """Whether a text is written as it is, so that `long_value` can be used."""
        return self._output is not OutputMode.JSONL and not self._is_terminal

    @contextmanager
    def long_value(self) -> Iterator[Callable[[bytes], None]]:
        """Yield the function that writes the parts of one result; see `whole_output`."""
        is_line_open = False

        def write(data: bytes) -> None:
            nonlocal is_line_open
            is_line_open = self._output is not OutputMode.RAW
            self._write_bytes(data)

        with whole_output(self._out):
            try:
                yield write
            except Exception:
                # What is appended later needs a line of its own. Not after a signal: the write
                # could block.
                if is_line_open:
                    with suppress(StreamError):
                        self.write("")
                raise
            if is_line_open:
                self.write("")

    def show_keys(self, page: ScanPage) -> None:
        """Write each key of a page on a line, unlike that of any other key; JSONL has the page."""
        if self._output is OutputMode.JSONL:
            self.show(page)
        elif page.keys:
            form = quote if self._output is OutputMode.QUOTED else self._listed
            # Any key that needs quotes makes this text need them, too.
            joined = b"".join((b'"', *page.keys)).decode()
            if form(joined) == joined:
                self._write_text(b"\n".join(page.keys).decode())
            else:
                text = "\n".join(form(key.decode()) for key in page.keys)
                self._write_text(text)
                is_plain = not (self._is_terminal or self._output is OutputMode.QUOTED)
                if is_plain and text.encode() != b"\n".join(page.keys):
                    self.remark(_QUOTED_KEYS)

    def _listed(self, key: str) -> str:
        try:
            if not key.isascii():
                key.encode(self._out.encoding or "utf-8")
        except UnicodeEncodeError:
            # The stream writes an escape for it, and another key may contain that text.
            return quote(key)
        return listed_name(key)

    def refuse(
        self, text: str, reply: Reply | None = None, hint: str = "", *, is_answer: bool = True
    ) -> None:
        """Write why a line has no result, or what else went wrong; `reply` says it for JSONL."""
        text = without_credentials(text)
        # Scripts for 0.9 may expect an empty standard error.
        if (self.is_strict or self._is_terminal) and isinstance(reply, ErrorReply):
            hint = hint or ("" if "; " in text else remedy_for(reply.code, reply.message))
        if self.is_strict and hint:
            # The reason for an exit code is one line.
            text, hint = f"{text}; {hint}", ""
        if self.is_strict or self._has_only_data or (self._is_quiet and not is_answer):
            say(text)
        elif self._output is not OutputMode.JSONL:
            self.write(text)
        if is_answer or self.is_strict:
            self.record(ErrorReply("", "Not Sent", text) if reply is None else reply)
        self.hint(hint)

    def record(self, reply: Reply) -> None:
        """Write the line that JSONL has for a failure; nothing in other modes."""
        if self._output is OutputMode.JSONL:
            self.show(reply)

    def has_merged_streams(self) -> bool:
        """Whether a line on standard error would become a part of the result, as after `2>&1`."""
        return not self._is_terminal and shares_standard_error(self._out)

    def remark(self, text: str) -> None:
        """Write a line about a result, if there is one, to standard error."""
        # Scripts for 0.9, which pipe lines into the shell, may expect an empty standard error.
        is_wanted = self.is_strict or self._is_quiet or self._is_terminal
        if text and is_wanted and not self.has_merged_streams():
            say(text)

    def hint(self, text: str) -> None:
        """Write advice, if there is any, to standard error: scripts parse the standard output."""
        if text:
            say(f"hint: {text}")

    def write(self, *lines: str) -> None:
        """Write lines; control characters within them are escaped."""
        self._write_text(join_lines(*lines))

    def _write_text(self, text: str, *, end: str = "\n") -> None:
        try:
            self._out.write(text + end)
            if self._flushes:
                self._out.flush()
        except OSError as error:
            raise unwritable_output(error) from error

    def _write_bytes(self, data: bytes) -> None:
        try:
            # An unbuffered stream may take only a part.
            while data:
                data = data[self._out.buffer.write(data) :]
            self._out.buffer.flush()
        except OSError as error:
            raise unwritable_output(error) from error


def as_reply(error: ClientError) -> ErrorReply:
    """Return an error of the client in the form of those of the server."""
    message = f"{error.message}; {error.hint}" if error.hint else error.message
    return ErrorReply(error.code, error.name, "\n".join([message, *notes_of(error)]))
