"""From a line of text to tokens.

A token is a word or a quoted string; afterwards the two are interchangeable. Case folding is ASCII
only, here and everywhere in the language: `str.lower` would turn the Kelvin sign into a k.
"""

from __future__ import annotations

import json
import re
from typing import Final

from vaylix_protocol.errors import CommandError, ErrorCode

_SEPARATORS: Final = " \t\n\r"
_WORD: Final = re.compile(r'[^ \t\n\r"]+')
# Up to the next quote that is not escaped; a backslash takes any character along.
_QUOTED: Final = re.compile(r'"((?:[^"\\]|\\.)*)"', re.DOTALL)
# As in a POSIX shell, a backslash has no meaning here.
_SINGLE_QUOTED: Final = re.compile(r"'([^']*)'")
_JSON: Final = json.JSONDecoder()
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)
_UPPER_TO_LOWER: Final = {upper: upper + 32 for upper in range(ord("A"), ord("Z") + 1)}


def fold(text: str) -> str:
    """Return `text` with the letters A to Z in lower case."""
    return text.translate(_UPPER_TO_LOWER)


def tokenize(line: str, *, is_lenient: bool = False) -> list[str]:
    """Split `line` into tokens; raise CommandError CMD-008 if a quoted string does not end.

    If it is lenient, a token may also be a JSON object or array, or stand in single quotes.
    """
    tokens: list[str] = []
    position = 0
    while position < len(line):
        lenient = _lenient_token(line, position) if is_lenient else None
        if lenient is not None:
            token, position = lenient
            tokens.append(token)
        elif line[position] in _SEPARATORS:
            position += 1
        elif line[position] == '"':
            quoted = _QUOTED.match(line, position)
            if quoted is None:
                start = len(line[:position].encode(errors="surrogatepass"))
                raise CommandError.of(ErrorCode.UNTERMINATED_STRING, start=start)
            tokens.append(_ESCAPE.sub(_unescape, quoted[1]))
            position = quoted.end()
        else:
            word = _WORD.match(line, position)
            assert word is not None
            tokens.append(word[0])
            position = word.end()
    return tokens


def _lenient_token(line: str, position: int) -> tuple[str, int] | None:
    """Return the token that begins at `position` and its end, if it is JSON or single-quoted."""
    if line[position] == "'":
        quoted = _SINGLE_QUOTED.match(line, position)
        if quoted is None:
            return None
        token, end = quoted[1], quoted.end()
    elif line[position] in "{[":
        try:
            _, end = _JSON.raw_decode(line, position)
        except (ValueError, RecursionError):
            return None
        token = line[position:end]
    else:
        return None
    return (token, end) if end == len(line) or line[end] in _SEPARATORS else None


def _unescape(escape: re.Match[str]) -> str:
    character = escape[1]
    if character == "n":
        return "\n"
    if character == "t":
        return "\t"
    return character
