"""Bytes as text for a terminal, and tables."""

from __future__ import annotations

import re
import unicodedata
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


_WIDE: Final = frozenset(("W", "F"))
_SHORT_ESCAPES: Final = {"\n": "\\n", "\r": "\\r", "\t": "\\t"}
# C0, DEL, C1, and what turns the direction of writing: a terminal obeys all of them.
_CONTROLS: Final = re.compile("[\x00-\x1f\x7f-\x9f\u200e\u200f\u202a-\u202e\u2066-\u2069]")


def format_data(data: bytes) -> str:
    """Return `data` as text if it is UTF-8, else as `0x` and hexadecimal digits."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return f"0x{data.hex()}"


def escape_controls(text: str, *, kept: str = "") -> str:
    r"""Return `text` with control characters as `\n` or `\u001b`, except those in `kept`.

    JSON has the same escapes, so a JSON string in `text` keeps its meaning.
    """

    def escaped(control: re.Match[str]) -> str:
        if control[0] in kept:
            return control[0]
        return _SHORT_ESCAPES.get(control[0], f"\\u{ord(control[0]):04x}")

    return _CONTROLS.sub(escaped, text)


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return columns with a header; line ends and other control characters are escaped."""
    everything = [header, *([escape_controls(cell) for cell in row] for row in rows)]
    widths = [max(map(_width, column)) for column in zip(*everything, strict=True)]
    lines = [" | ".join(map(_pad, row, widths)) for row in everything]
    lines.insert(1, "-+-".join("-" * width for width in widths))
    return "\n".join(lines)


def _pad(text: str, width: int) -> str:
    return text + " " * (width - _width(text))


def _width(text: str) -> int:
    """Return how many columns of a terminal `text` takes."""
    if text.isascii():
        return len(text)
    return sum(_character_width(character) for character in text)


def _character_width(character: str) -> int:
    if unicodedata.combining(character):
        return 0
    return 2 if unicodedata.east_asian_width(character) in _WIDE else 1
