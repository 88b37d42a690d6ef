"""Splits the input of a connection into commands, multibulk or inline, as Redis does.

Memory grows with the bytes that have arrived, never with a length that is announced. Each byte is
copied and searched a fixed number of times, however the input is split. Parsing can stop after any
argument, so a command with very many of them does not occupy the event loop.
"""

from __future__ import annotations

import re
import sys
from typing import Final

ARGUMENTS_MAX: Final = 1024 * 1024
# HELLO with all its options has seven.
ARGUMENTS_BEFORE_LOGIN_MAX: Final = 10
LINE_BYTES_MAX: Final = 64 * 1024
# The memory of a parsed argument beyond its bytes: the object, and its place in the list.
_ARGUMENT_OVERHEAD_BYTES: Final = 41

_ARRAY: Final = ord("*")
_BULK: Final = ord("$")
_LENGTH: Final = re.compile(rb"(0|-?[1-9][0-9]{0,17})\r")
# A quote may begin inside a word, and ends it. Python 3.11.2 mishandles `(?:...)?+` here.
_WORD: Final = re.compile(
    rb"""([^ \t\r\n"']*+)(?:"((?:[^"\\]|\\.)*+)"|'((?:\\'|[^'])*+)')?(?:\s++|\Z)""", re.DOTALL
)
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}
_COUNTED_BYTES_MAX: Final = 64 * 1024


class MalformedInput(Exception):  # noqa: N818 - `Error` is a reply in this package.
    """The input breaks the protocol or a limit; nothing behind it can be read."""


class Parser:
    """The input of one connection. Between two commands, others may consume `data[offset:]`."""

    def __init__(self, message_bytes_max: int) -> None:
        self.message_bytes_max = message_bytes_max
        # Of a longer command one more argument is kept, which is enough to refuse it.
        self.arguments_max = ARGUMENTS_MAX
        self.is_before_login = False
        self.data = b""
        self.offset = 0
        # Each command and each argument takes a step. Without steps, `next_command` returns None.
        self.steps_left = sys.maxsize
        # Input behind `data`. It is joined to it only when that completes a line or a bulk string.
        self._later = bytearray()
        self._later_has_line_end = False
        # The rest of `data` has been searched for a line end in vain.
        self._awaits_line_end = False
        # The multibulk command in progress: what it has, what it lacks, and its size so far.
        self._arguments: list[bytes] = []
        self._missing = 0
        self._message_bytes = 0
        self._bulk_bytes: int | None = None

    @property
    def buffered_bytes(self) -> int:
        """The memory of the input that has not been returned as a command."""
        parsed_bytes = self._message_bytes + _ARGUMENT_OVERHEAD_BYTES * len(self._arguments)
        return len(self.data) - self.offset + len(self._later) + parsed_bytes

    def waiting_count(self) -> int:
        """Return about how many commands wait in the first part of the input, without parsing."""
        return self.data.count(b"\r\n*", self.offset, self.offset + _COUNTED_BYTES_MAX)

    def is_at_command(self) -> bool:
        """Return whether a command, complete or not, begins at `data[offset]`."""
        if self._missing:
            return False
        if self.offset == len(self.data):
            self._join()
        return self.offset < len(self.data)

    def feed(self, data: bytes, offset: int = 0) -> None:
        """Add `data[offset:]` to the input."""
        if self.offset == len(self.data) and not self._later and not self._awaits_line_end:
            self.data, self.offset = data, offset
        else:
            self._later += data[offset:]
            self._later_has_line_end |= data.find(b"\n", offset) >= 0

    def release(self) -> None:
        """Free the input that has been consumed; call it before waiting for more."""
        if self.offset:
            self.data, self.offset = self.data[self.offset :], 0

    def next_command(self) -> list[bytes] | None:
        """Return the next command, which may be empty; None if input or steps have run out.

        Raises MalformedInput.
        """
        if not self._missing:
            if self.steps_left <= 0 or not self.is_at_command():
                return None
            self.steps_left -= 1
            if self.data[self.offset] != _ARRAY:
                return self._inline_command()
            line = self._line("too big mbulk count string")
            if line is None:
                return None
            self._begin_command(line)
        while self._missing:
            if self.steps_left <= 0 or not self._take_argument():
                return None
            self.steps_left -= 1
        arguments, self._arguments, self._message_bytes = self._arguments, [], 0
        return arguments

    def _inline_command(self) -> list[bytes] | None:
        line = self._line("too big inline request")
        if line is None:
            return None
        # Each byte may be a quote or an escape.
        self.steps_left -= len(line) // 2
        return split_inline(line)

    def _begin_command(self, line: bytes) -> None:
        count = _length(line)
        if count is None or count > ARGUMENTS_MAX:
            raise MalformedInput("invalid multibulk length")
        if self.is_before_login and count > ARGUMENTS_BEFORE_LOGIN_MAX:
            raise MalformedInput("unauthenticated multibulk length")
        self._missing = max(count, 0)
        self._message_bytes = len(line) + 1

    def _take_argument(self) -> bool:
        size = self._bulk_bytes
        if size is None:
            line = self._line("too big bulk count string")
            if line is None:
                return False
            size = self._bulk_bytes = self._begin_bulk(line)
        if len(self.data) - self.offset < size + 2:
            if len(self.data) - self.offset + len(self._later) < size + 2:
                return False
            self._join()
        end = self.offset + size
        if self.data[end : end + 2] != b"\r\n":
            raise MalformedInput("invalid CRLF in request")
        if len(self._arguments) <= self.arguments_max:
            self._arguments.append(self.data[self.offset : end])
        self.offset, self._bulk_bytes = end + 2, None
        self._message_bytes += size + 2
        self._missing -= 1
        return True

    def _begin_bulk(self, line: bytes) -> int:
        if not line or line[0] != _BULK:
            found = line[:1].decode("latin-1") or " "
            raise MalformedInput(f"expected '$', got '{found}'")
        size = _length(line)
        if size is None or size < 0:
            raise MalformedInput("invalid bulk length")
        self._message_bytes += len(line) + 1
        if self._message_bytes + size + 2 > self.message_bytes_max:
            if self.is_before_login:
                raise MalformedInput("unauthenticated bulk length")
            raise MalformedInput(
                f"invalid bulk length; no command may exceed {self.message_bytes_max} bytes"
            )
        return size

    def _line(self, too_long: str) -> bytes | None:
        """Consume a line, and return it without its line feed."""
        end = -1 if self._awaits_line_end else self.data.find(b"\n", self.offset)
        if end < 0 and self._later_has_line_end:
            self._join()
            end = self.data.find(b"\n")
        size = (len(self.data) + len(self._later) if end < 0 else end) - self.offset
        if size > min(LINE_BYTES_MAX, self.message_bytes_max):
            raise MalformedInput(too_long)
        self._awaits_line_end = end < 0
        if end < 0:
            return None
        line, self.offset = self.data[self.offset : end], end + 1
        return line

    def _join(self) -> None:
        self.data, self.offset = self.data[self.offset :] + self._later, 0
        self._later = bytearray()
        self._later_has_line_end = False


def _length(line: bytes) -> int | None:
    match = _LENGTH.fullmatch(line, 1)
    return None if match is None else int(match[1])


def split_inline(line: bytes) -> list[bytes]:
    """Return the words of an inline command, with Redis's quotes and escapes."""
    words: list[bytes] = []
    position = len(line) - len(line.lstrip())
    while position < len(line):
        word = _WORD.match(line, position)
        if word is None:
            raise MalformedInput("unbalanced quotes in request")
        plain, double, single = word.groups(b"")
        quoted = _ESCAPE.sub(_unescape, double) if double else single.replace(b"\\'", b"'")
        words.append(plain + quoted)
        position = word.end()
    return words


def _unescape(match: re.Match[bytes]) -> bytes:
    if match[1] is not None:
        return bytes([int(match[1], 16)])
    return _ESCAPED.get(match[2], match[2])
