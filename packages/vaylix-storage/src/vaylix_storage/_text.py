"""Text files as editors and shells save them."""

from __future__ import annotations

import codecs
from typing import Final

# `>` of Windows PowerShell writes UTF-16.
_UTF_16: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def as_utf8(data: bytes) -> bytes:
    """Return a text without its byte order mark, and in UTF-8 if the mark is one of UTF-16.

    Raises UnicodeDecodeError for UTF-16 that is damaged.
    """
    if data.startswith(_UTF_16):
        return data.decode("utf-16").encode()
    return data.removeprefix(codecs.BOM_UTF8)
