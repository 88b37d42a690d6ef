"""Keeps secrets and control characters out of standard error. Only for other Vaylix packages."""

from __future__ import annotations

import io
import shlex
import sys
from typing import TextIO

from vaylix_protocol._url_secrets import without_credentials


def hide_credentials_on_stderr() -> None:
    """Apply `without_credentials` to all that the process writes to `sys.stderr`.

    That includes the usage errors of click, which quote arguments, and tracebacks.
    """
    if sys.stderr is not None:
        sys.stderr = _Filtered(sys.stderr)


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
        self._stream = stream

    def write(self, text: str) -> int:
        self._stream.write(without_credentials(text))
        return len(text)

    def flush(self) -> None:
        self._stream.flush()

    def fileno(self) -> int:
        return self._stream.fileno()

    def isatty(self) -> bool:
        return self._stream.isatty()
