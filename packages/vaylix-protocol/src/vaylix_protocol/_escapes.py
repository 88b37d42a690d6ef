"""Keeps users' text from acting on a terminal, and from passing for another line or name."""

from __future__ import annotations

import re
from typing import Final

_SHORT_ESCAPES: Final = {"\n": "\\n", "\r": "\\r", "\t": "\\t"}
# C0, DEL, C1, the separators of lines and paragraphs, the bidirectional controls, and surrogates.
_CONTROLS: Final = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u2028\u2029\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069\ud800-\udfff]"
)


def escape_controls(text: str, *, kept: str = "") -> str:
    r"""Return `text` with control characters as `\n` or `\u001b`, except those in `kept`.

    That includes line separators, bidirectional controls and lone surrogates. JSON has the same
    escapes, so a JSON string in `text` keeps its meaning.
    """
    if text.isprintable():
        return text

    def escaped(control: re.Match[str]) -> str:
        if control[0] in kept:
            return control[0]
        return _SHORT_ESCAPES.get(control[0], f"\\u{ord(control[0]):04x}")

    return _CONTROLS.sub(escaped, text)


def quote(text: str) -> str:
    """Return `text` in double quotes: both a JSON string and an operand of the text language."""
    # The text language reads `\r` as the letter.
    inner = text.replace("\\", "\\\\").replace('"', '\\"').replace("\r", "\\u000d")
    return f'"{escape_controls(inner)}"'


def listed_name(name: str) -> str:
    """Return a name for a listing: without control characters, and unlike that of any other name.

    Escapes alone would not do, since a name can contain the text of an escape. A name that needs
    none stays as it is, unless it could be the quoted form of another.
    """
    is_plain = escape_controls(name) == name and not (name[:1] == '"' and "\\" in name)
    return name if is_plain else quote(name)
