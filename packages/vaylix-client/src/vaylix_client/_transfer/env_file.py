"""The statements of a .env file.

python-dotenv reads each statement without its quoted value: it knows no backticks, and needs over
a hundred bytes of memory for each character in quotes.
"""

from __future__ import annotations

import codecs
import io
import re
from typing import TYPE_CHECKING, Final

from vaylix_client._transfer.entries import Entry, FormatError, missing_extra

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_client._transfer.entries import Source


_STATEMENT: Final = re.compile(
    r"""
    (?P<head> [^\S\n]*+ (?:export[^\S\n]++)? (?:'[^']++'|[^=\#\s]++) [^\S\n]*+ = [^\S\n]*+ )
    (?: (?P<quoted> "(?:[^"\\]++|\\.)*+" | '(?:[^'\\]++|\\.)*+' | `[^`]*+`(?=[^\S\n]*+(?:\#|$)) )
      | (?P<unclosed> ["'] ) )
    (?P<tail> [^\n]*+ ) \n?
    | [^\n]*+ \n?""",
    re.VERBOSE | re.DOTALL | re.MULTILINE,
)
_ESCAPES: Final = {'"': re.compile(r"""\\[\\'"abfnrtv]"""), "'": re.compile(r"\\[\\']")}
_NAME: Final = re.compile(r"[A-Za-z_][\w.-]*")
_EXPECTED: Final = (
    "expected NAME=value with balanced quotes, as in a .env file; "
    "`vaylix-client help import` lists the other formats"
)


def read_env(text: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    """Yield the entries. Raise `FormatError`."""
    for line, name, value in _bindings(text):
        # The parser takes any line with `=` for a binding, also JSON with padded base64.
        if '"' in name or (value is None and not _NAME.fullmatch(name)):
            raise FormatError(line, _EXPECTED)
        if value is None:
            source.remarks["left out, since they are a name without ="] += 1
            continue
        if "${" in value:
            source.remarks["values with ${...}, which is not expanded"] += 1
        yield Entry(prefix + name.encode(), value.encode(), 0, line)


def _bindings(text: str) -> Iterator[tuple[int, str, str | None]]:
    """Yield the line, the name and the value of each statement that is no comment."""
    try:
        from dotenv.parser import parse_stream  # noqa: PLC0415 - an optional dependency
    except ImportError:
        raise missing_extra("a .env file", "python-dotenv") from None
    # Files that were joined have a byte order mark each.
    text, line = re.sub("\r\n?\ufeff?|\n\ufeff", "\n", text), 1
    for statement in _STATEMENT.finditer(text):
        if statement["unclosed"]:
            raise FormatError(line, _EXPECTED)
        quoted = statement["quoted"]
        rest = f"{statement['head']}''{statement['tail']}" if quoted else statement[0]
        for binding in parse_stream(io.StringIO(rest)):
            if binding.error:
                raise FormatError(line, _EXPECTED)
            if binding.key is not None:
                yield line, binding.key, _unquoted(quoted) if quoted else binding.value
        line += text.count("\n", *statement.span())


def _unquoted(quoted: str) -> str:
    if (escapes := _ESCAPES.get(quoted[0])) is None:
        return quoted[1:-1]
    return escapes.sub(lambda escape: codecs.decode(escape[0], "unicode-escape"), quoted[1:-1])
