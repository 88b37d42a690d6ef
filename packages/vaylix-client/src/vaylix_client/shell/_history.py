"""The history of the prompt: its path and its format."""

from __future__ import annotations

import io
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Final

from vaylix_client._base.named_files import replacing
from vaylix_client.errors import ConfigurationError
from vaylix_protocol import ErrorCode
from vaylix_protocol.text_files import text_stream

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping


LINES_MAX: Final = 100
_HEADER: Final = "#V2"


def history_path(platform: str, environment: Mapping[str, str]) -> Path:
    """Return where this user's history is kept. Raise `ConfigurationError` (CLI-005)."""
    if platform == "win32":
        base, tail = environment.get("APPDATA"), Path("vaylix", "vaylix", "data")
    elif platform == "darwin":
        base = environment.get("HOME")
        tail = Path("Library", "Application Support", "dev.vaylix.vaylix")
    elif Path(environment.get("XDG_DATA_HOME", "")).is_absolute():
        base, tail = environment["XDG_DATA_HOME"], Path("vaylix")
    else:
        base, tail = environment.get("HOME"), Path(".local", "share", "vaylix")
    if not base:
        raise ConfigurationError.of(
            ErrorCode.CLIENT_DIRECTORIES_UNAVAILABLE,
            ErrorCode.CLIENT_DIRECTORIES_UNAVAILABLE.message(),
        )
    return Path(base) / tail / "history.txt"


def encode_history(lines: Iterable[str]) -> str:
    """Return the text of a history file: the last 100 lines, without repetitions in a row."""
    kept = [line for line, _ in groupby(lines)]
    escaped = (line.replace("\\", "\\\\").replace("\n", "\\n") for line in kept[-LINES_MAX:])
    return "".join(f"{line}\n" for line in (_HEADER, *escaped))


def decode_history(data: bytes) -> list[str]:
    """Return the lines of a history file, oldest first; at most 100. Damage is shown."""
    text = text_stream(io.BufferedReader(io.BytesIO(data)), newline="", errors="replace").read()
    lines = text.split("\r\n" if text.startswith(f"{_HEADER}\r\n") else "\n")
    if lines and lines[0] == _HEADER:
        del lines[0]
    return [_unescaped(line) for line in lines if line][-LINES_MAX:]


def save_history(path: Path, lines: Iterable[str]) -> None:
    """Replace the file in one step, readable by its owner only, since lines contain values.

    Lone surrogates, which some terminals send, become question marks.
    """
    with replacing(path) as file:
        file.write(encode_history(lines).encode(errors="replace"))


def _unescaped(line: str) -> str:
    # Two steps through a character that no line can contain, so that `\\n` is not a newline.
    return line.replace("\\\\", "\n").replace("\\n", "\0").replace("\n", "\\").replace("\0", "\n")
