"""Keeps the secrets of URLs out of standard error. Only for the other Vaylix packages."""

from __future__ import annotations

import io
import sys
from typing import TextIO

from vaylix_protocol._url_secrets import without_credentials


def hide_credentials_on_stderr() -> None:
    """Apply `without_credentials` to all that the process writes to `sys.stderr`.

    That includes the usage errors of click, which quote arguments, and tracebacks.
    """
    if sys.stderr is not None:
        sys.stderr = _Filtered(sys.stderr)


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
