"""Bytes as text for a terminal, and tables."""

from __future__ import annotations

import unicodedata
from typing import TYPE_CHECKING, Final

from vaylix_protocol._escapes import escape_controls, listed_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


_WIDE: Final = frozenset(("W", "F"))


def format_data(data: bytes) -> str:
    """Return `data` as text if it is UTF-8, else as `0x` and hexadecimal digits."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return f"0x{data.hex()}"


def format_key(key: bytes) -> str:
    """Return a key as listings show it."""
    return listed_name(format_data(key))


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
