"""From a line of text to tokens.

A token is a word or a quoted string; afterwards the two are interchangeable. Case folding is ASCII
only, here and everywhere in the language: `str.lower` would turn the Kelvin sign into a k.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from vaylix_protocol.errors import CommandError, ErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterator

_SEPARATORS: Final = " \t\n\r"
_WORD: Final = re.compile(r'[^ \t\n\r"]+')
# Up to the next quote that is not escaped; a backslash takes any character along.
# Possessive, since backtracking would keep over 100 bytes for each character.
_QUOTED: Final = re.compile(r'"((?:[^"\\]++|\\.)*+)"', re.DOTALL)
# As in a POSIX shell, a backslash has no meaning here.
_SINGLE_QUOTED: Final = re.compile(r"'([^']*)'")
# The escapes of `escape_controls`, so that each key of a listing can be given back.
_CODE: Final = "u(?:00[0189][0-9a-f]|007f|061c|200[ef]|202[89a-e]|206[6-9])"
_ESCAPE: Final = re.compile(rf"\\({_CODE}|.)", re.DOTALL)
_ESCAPES: Final = {'"': '"', "\\": "\\", "n": "\n", "t": "\t"}
_UNKNOWN_ESCAPE: Final = re.compile(rf"\\(?!{_CODE})[^{re.escape(''.join(_ESCAPES))}]")
_UPPER_TO_LOWER: Final = {upper: upper + 32 for upper in range(ord("A"), ord("Z") + 1)}


def fold(text: str) -> str:
    """Return `text` with the letters A to Z in lower case."""
    return text.lower() if text.isascii() else text.translate(_UPPER_TO_LOWER)


def tokenize(line: str, *, is_lenient: bool = False) -> list[str]:
    """Split `line` into tokens; raise CommandError CMD-008 if a quoted string does not end.

    With `is_lenient`, a token may also be a JSON object or array, or stand in single quotes.
    """
    if not (is_lenient or '"' in line):
        return _WORD.findall(line)
    return [token for token, _ in scan_tokens(line, is_lenient=is_lenient)]


def scan_tokens(line: str, *, is_lenient: bool) -> Iterator[tuple[str, str]]:
    """Yield each token of `tokenize` with its source text."""
    position = 0
    while position < len(line):
        if line[position] in _SEPARATORS:
            position += 1
            continue
        lenient = _lenient_token(line, position) if is_lenient else None
        token, end = lenient or _strict_token(line, position)
        yield token, line[position:end]
        position = end


def has_unknown_escape(source: str) -> bool:
    """Whether the text would lose a backslash in double quotes."""
    return "\\" in source and _UNKNOWN_ESCAPE.search(source.replace("\\\\", " ")) is not None


def _strict_token(line: str, position: int) -> tuple[str, int]:
    """Return the word or double-quoted string that begins at `position`, and its end."""
    if word := _WORD.match(line, position):
        return word[0], word.end()
    quoted = _QUOTED.match(line, position)
    if quoted is None:
        start = len(line[:position].encode(errors="surrogatepass"))
        raise CommandError.of(ErrorCode.UNTERMINATED_STRING, start=start)
    return _ESCAPE.sub(_unescape, quoted[1]), quoted.end()


def _lenient_token(line: str, position: int) -> tuple[str, int] | None:
    """Return the token that begins at `position` and its end, if it is JSON or single-quoted."""
    if line[position] == "'":
        quoted = _SINGLE_QUOTED.match(line, position)
        if quoted is None:
            return None
        token, end = quoted[1], quoted.end()
    elif line[position] in "{[":
        try:
            _, end = json.JSONDecoder().raw_decode(line, position)
        except (ValueError, RecursionError):
            return None
        token = line[position:end]
    else:
        return None
    return (token, end) if end == len(line) or line[end] in _SEPARATORS else None


def _unescape(escape: re.Match[str]) -> str:
    name = escape[1]
    return chr(int(name[1:], 16)) if len(name) > 1 else _ESCAPES.get(name, name)
