"""The statements of a .env file.

python-dotenv reads each statement without its quoted value: it knows no backticks, and needs over
a hundred bytes of memory for each character in quotes.
"""

from __future__ import annotations

import codecs
import io
import re
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from vaylix_client._transfer.entries import Entry, FormatError, missing_extra
from vaylix_client._transfer.lookalikes import CHECK_THE_WRITER, error_reply_warning, is_error_reply

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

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
# How a comment or a binding begins.
_LONG_LINE: Final = re.compile(r"""\s*+(?:\#|(?:export\s++)?(?:'|[^=\s"]++\s*+=))""")
_ESCAPES: Final = {'"': re.compile(r"""\\[\\'"abfnrtv]"""), "'": re.compile(r"\\[\\']")}
_NAME: Final = re.compile(r"[A-Za-z_][\w.-]*")
_EXPECTED: Final = (
    "expected NAME=value with balanced quotes, as in a .env file; "
    "`vaylix-client help import` lists the other formats"
)


def read_env(text: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    """Yield the entries. Raise `FormatError`."""
    names = []
    for line, name, value in _bindings(_STATEMENT.finditer(_with_unix_line_ends(text))):
        if value is None:
            source.remarks["left out, since they are a name without ="] += 1
            continue
        if "${" in value:
            source.remarks["values with ${...}, which is not expanded"] += 1
        names.append(name)
        yield Entry(prefix + name.encode(), value.encode(), 0, line)
    if not names:
        source.cautions.append(f"{source.name} has no line NAME=value; {CHECK_THE_WRITER}")
    # Variables are in upper case, unlike the fields of a reply such as `error=invalid_token`.
    elif is_error_reply(names) and all(map(str.islower, names)):
        source.cautions.append(error_reply_warning(source.name, names))


def check_env_head(head: str, *, is_guess: bool) -> None:
    """Raise `FormatError` if the beginning of a long text shows that it is no .env file.

    Names without `=` are valid, but one that fills the whole head is no reason to guess the format.
    """
    lines, _, rest = _with_unix_line_ends(head).rpartition("\n")
    # Parsing raises for the first invalid line.
    list(_bindings(takewhile(_is_complete, _STATEMENT.finditer(lines))))
    if is_guess and not (lines or _LONG_LINE.match(rest)):
        raise FormatError(1, f"{_EXPECTED}; if such lines come later, use --format env")


def _with_unix_line_ends(text: str) -> str:
    # Files that were joined have a byte order mark each.
    return re.sub("\r\n?\ufeff?|\n\ufeff", "\n", text)


def _is_complete(statement: re.Match[str]) -> bool:
    """Whether no later text can close a quoted name or value of the statement."""
    may_go_on = re.match(r"\s*+(?:export\s++)?'|[^=#]*+=\s*+`", statement[0])
    return bool(statement["quoted"]) or not (statement["unclosed"] or may_go_on)


def _bindings(statements: Iterable[re.Match[str]]) -> Iterator[tuple[int, str, str | None]]:
    """Yield the line, the name and the value of each statement that is no comment."""
    try:
        from dotenv.parser import parse_stream  # noqa: PLC0415 - an optional dependency
    except ImportError:
        raise missing_extra("a .env file", "python-dotenv") from None
    line = 1
    for statement in statements:
        if statement["unclosed"]:
            raise FormatError(line, _EXPECTED)
        quoted = statement["quoted"]
        rest = f"{statement['head']}''{statement['tail']}" if quoted else statement[0]
        for binding in parse_stream(io.StringIO(rest)):
            if binding.error:
                raise FormatError(line, _EXPECTED)
            if (name := binding.key) is None:
                continue
            value = _unquoted(quoted) if quoted else binding.value
            # The parser takes any line with `=` for a binding, also JSON with padded base64.
            if '"' in name or (value is None and not _NAME.fullmatch(name)):
                raise FormatError(line, _EXPECTED)
            yield line, name, value
        line += statement.string.count("\n", *statement.span())


def _unquoted(quoted: str) -> str:
    if (escapes := _ESCAPES.get(quoted[0])) is None:
        return quoted[1:-1]
    return escapes.sub(lambda escape: codecs.decode(escape[0], "unicode-escape"), quoted[1:-1])
