"""Text files as editors, Windows and spreadsheets save them, read the same way everywhere. Pure.

The byte order mark tells UTF-8 and UTF-16 apart; without one a file is UTF-8. Nothing is guessed:
another encoding is refused, since a wrong guess would change passwords and values.
"""

from __future__ import annotations

import codecs
import io
from typing import TYPE_CHECKING, BinaryIO

if TYPE_CHECKING:
    import gzip

__all__ = [
    "TextFileError",
    "decode_secret",
    "decode_text",
    "marked_encoding",
    "read_limited",
    "text_stream",
]

_BYTES_MAX = 16 * 1024 * 1024
# `Out-File` and `>` of Windows PowerShell write UTF-16, Notepad and Excel mark UTF-8.
_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


class TextFileError(ValueError):
    """A text file is unusable, for example too large or in an unsupported encoding.

    The message names the file, the cause and a remedy. It never quotes the content.
    """


def text_stream(
    stream: io.BufferedReader | gzip.GzipFile, *, newline: str | None = None, errors: str = "strict"
) -> io.TextIOWrapper:
    """Return the text of a binary stream, without its byte order mark.

    The stream is UTF-16 if it begins with that mark, as the files of Windows PowerShell do, and
    otherwise UTF-8. The call waits for the first byte. `newline` and `errors` are those of `open`,
    so reading raises `UnicodeError` for another encoding. Closing the result closes `stream`.
    """
    # A pipe may deliver the first byte alone. UTF-8 has neither of these bytes.
    is_utf16 = stream.peek(2)[:2] in {codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, b"\xff", b"\xfe"}
    return io.TextIOWrapper(stream, "utf-16" if is_utf16 else "utf-8-sig", errors, newline)


def read_limited(stream: BinaryIO, name: str) -> bytes:
    """Return the content of a buffered stream that holds settings or a secret.

    Raise `TextFileError` beyond 16 MiB, so that a wrong path cannot fill the memory. `name` is what
    the error message calls the file.
    """
    data = stream.read(_BYTES_MAX + 1)
    if len(data) > _BYTES_MAX:
        raise TextFileError(f"{name} is larger than {_BYTES_MAX >> 20} MiB; check the path")
    return data


def marked_encoding(data: bytes) -> tuple[str, int]:
    """Return the encoding that the byte order mark of `data` names, and the mark's length.

    Without a mark, these are UTF-8 and 0.
    """
    return next(
        ((encoding, len(mark)) for mark, encoding in _MARKS if data.startswith(mark)), ("utf-8", 0)
    )


def decode_text(data: bytes, name: str) -> str:
    r"""Return the text of a file without byte order mark, with each CRLF replaced by `\n`.

    `name` is what messages call the file, such as "the password file /run/secrets/vaylix". Raise
    `TextFileError` when the content is neither UTF-8 nor UTF-16 with a byte order mark, or contains
    a NUL character.
    """
    encoding, mark_bytes = marked_encoding(data)
    try:
        text = data[mark_bytes:].decode(encoding)
    except UnicodeDecodeError as error:
        line = data[mark_bytes:][: error.start].decode(encoding, errors="replace").count("\n") + 1
        raise TextFileError(
            f"{name} is not valid {encoding[:6].upper()} (line {line}); save it as UTF-8"
        ) from None
    if "\0" in text:
        # UTF-16 without a mark, UTF-32, or no text at all.
        raise TextFileError(f"{name} contains NUL characters; save it as UTF-8 text")
    return text.replace("\r\n", "\n")


def decode_secret(data: bytes, name: str) -> str:
    """Return the first line of a file that holds a password.

    Raise `TextFileError` as `decode_text` does, and when the line is empty or has white space
    around it. Such white space is ambiguous: an editor may have left it there, or it may belong to
    the password.
    """
    secret = decode_text(data, name).partition("\n")[0].removesuffix("\r")
    if not secret.strip():
        raise TextFileError(f"{name} is empty; its first line must be the password")
    if secret != secret.strip():
        raise TextFileError(
            f"the first line of {name} begins or ends with white space; remove it from the file"
        )
    return secret
