"""The statements of a .env file, as python-dotenv parses them."""

from __future__ import annotations

import io
import re
from typing import TYPE_CHECKING, Final

from vaylix_client._base.named_files import without_marks
from vaylix_client._transfer.entries import Entry, FormatError, missing_extra

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_client._transfer.entries import Source


# The parser needs over a hundred bytes of memory for each character in quotes.
CHARACTERS_MAX: Final = 1024 * 1024
# Its time is quadratic in the length of a run of blanks.
_BLANKS_MAX: Final = 256
_TOO_MANY_BLANKS: Final = re.compile(rf"(?<![^\S\n])[^\S\n]{{{_BLANKS_MAX + 1}}}")
# The parser does not tell which quotes a value had.
_BEFORE_VALUE: Final = re.compile(r"(?:export\s++)?(?:'[^']++'|[^=]++)\s*+=\s*+")
_NAME: Final = re.compile(r"[A-Za-z_][\w.-]*")
_EXPECTED: Final = "expected NAME=value with balanced quotes, as in a .env file"
_LITERAL: Final = "write the value out, or put it in single quotes to store it as it stands"


def read_env(text: str, prefix: bytes, source: Source) -> Iterator[Entry]:
    """Yield the entries of a text whose lines end with LF. Raise `FormatError`."""
    try:
        from dotenv.parser import parse_stream  # noqa: PLC0415 - an optional dependency
    except ImportError:
        raise missing_extra("a .env file", "python-dotenv") from None
    if len(text) > CHARACTERS_MAX:
        raise FormatError(0, f"a .env file has at most {CHARACTERS_MAX} characters; use JSON lines")
    if blanks := _TOO_MANY_BLANKS.search(text):
        why = f"more than {_BLANKS_MAX} blanks in a row; remove them, or use JSON lines"
        raise FormatError(text.count("\n", 0, blanks.start()) + 1, why)
    for name, value, original, is_error in parse_stream(io.StringIO(without_marks(text))):
        statement = original.string.lstrip()
        line = original.line + original.string.removesuffix(statement).count("\n")
        # The parser takes any word for a name, also `[table]` of TOML, and JSON before a `=`.
        if is_error or (name and ('"' in name or (value is None and not _NAME.fullmatch(name)))):
            raise FormatError(line, _EXPECTED)
        if name is None:
            continue
        if value is None:
            source.remarks["left out, since they are a name without ="] += 1
            continue
        # Shells, Compose, `docker --env-file` and the libraries disagree about these two forms.
        written = _BEFORE_VALUE.sub("", statement, count=1)
        if "${" in value and not written.startswith("'"):
            raise FormatError(line, f"the import does not expand ${{NAME}}; {_LITERAL}")
        if written.startswith("`"):
            raise FormatError(line, f"the value begins with a backtick; {_LITERAL}")
        yield Entry(prefix + name.encode(), value.encode(), 0, line)
