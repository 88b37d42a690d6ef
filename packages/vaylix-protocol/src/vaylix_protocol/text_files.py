"""Text files as editors and Windows save them, read the same way everywhere. Pure.

The byte order mark tells UTF-8 and UTF-16 apart; without one a file is UTF-8. Nothing is guessed:
another encoding is refused, since a wrong guess would change passwords and values.

`name` is what messages call a file, such as "the password file /run/secrets/vaylix".
"""

from __future__ import annotations

import codecs
import io
import re
from typing import BinaryIO, Final

__all__ = ["TextFileError", "read_secret", "read_text", "read_toml", "text_stream"]

_MIB: Final = 1024 * 1024
# The time of tomllib is quadratic in the parts of a key, and Python's in the digits of a number.
# The patterns do not know strings and comments, so their limits are far above any real text.
_TOML_EXCESSES: Final = {
    "a name with more than 16 dots": (
        r"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){17}"""
    ),
    "a number with more than 1000 digits": r"\b[0-9][0-9A-Fa-fox_]{1000}",
}


class TextFileError(ValueError):
    """A text file is unusable, for example too large or in an unsupported encoding.

    The message names the file, the cause and a remedy. It never quotes a secret.
    """


def text_stream(
    stream: io.BufferedReader, *, newline: str | None = None, errors: str = "strict"
) -> io.TextIOWrapper:
    """Return the text of a binary stream, without its byte order mark.

    The stream is UTF-16 if it begins with that mark, as the files of Windows PowerShell do, and
    otherwise UTF-8. The call waits for the first byte. `newline` and `errors` are those of `open`,
    so reading raises `UnicodeError` for another encoding. Closing the result closes `stream`.
    """
    # A pipe may deliver the first byte alone. UTF-8 has neither of these bytes.
    is_utf16 = stream.peek(2)[:2] in {codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, b"\xff", b"\xfe"}
    return io.TextIOWrapper(stream, "utf-16" if is_utf16 else "utf-8-sig", errors, newline)


def read_secret(stream: BinaryIO, name: str, kind: str = "password") -> str:
    """Return the first line of a file of at most 16 MiB. Raise `TextFileError`.

    A line with white space around it is refused as ambiguous: an editor may have left the white
    space there, or it may belong to the secret. `kind` is what messages call the secret.
    """
    secret = read_text(stream, name).partition("\n")[0].rstrip("\r")
    if not secret.strip():
        raise TextFileError(f"{name} is empty; its first line must be the {kind}")
    if secret != secret.strip():
        raise TextFileError(
            f"the first line of {name} begins or ends with white space; if that is part of the "
            f"{kind}, give the {kind} itself instead of a file, and else remove it from the file"
        )
    return secret


def read_toml(stream: BinaryIO, name: str) -> dict[str, object]:
    """Return the table of a configuration file of at most 1 MiB, in linear time.

    Raise `TextFileError`, also for a name with more than 16 dots, a number with more than 1000
    digits, and nesting beyond the recursion limit of Python.
    """
    import tomllib  # noqa: PLC0415 - slow to load, and often there is no file

    text = read_text(stream, name, mebibytes_max=1)
    for excess, pattern in _TOML_EXCESSES.items():
        if found := re.search(pattern, text):
            line = text.count("\n", 0, found.start()) + 1
            raise TextFileError(f"{name} has {excess} (line {line}); shorten it")
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise TextFileError(
            f"{name} is not TOML: {error}; each line is `name = value`, with text and units in "
            "quotes"
        ) from None
    except RecursionError:
        raise TextFileError(f"{name} nests its values too deeply; remove the brackets") from None


def read_text(stream: BinaryIO, name: str, *, mebibytes_max: int = 16) -> str:
    """Return the text of a file, with its line ends as they are. Raise `TextFileError`."""
    # The limit keeps a wrong path from filling the memory.
    data = stream.read(mebibytes_max * _MIB + 1)
    if len(data) > mebibytes_max * _MIB:
        raise TextFileError(f"{name} is larger than {mebibytes_max} MiB; check the path")
    try:
        # A lone CR ends no line, since it may be part of a password.
        text = text_stream(io.BufferedReader(io.BytesIO(data)), newline="").read()
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding).count("\n") + 1
        raise TextFileError(
            f"{name} is not valid {error.encoding[:6].upper()} (line {line}); save it as UTF-8"
        ) from None
    if "\0" in text:
        # UTF-16 without a mark, UTF-32, or no text at all.
        raise TextFileError(f"{name} contains NUL characters; save it as UTF-8 text")
    return text
