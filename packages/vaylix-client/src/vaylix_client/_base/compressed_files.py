"""Reads a file that may be compressed with gzip."""

from __future__ import annotations

import gzip
import io
import zlib
from functools import partial
from typing import TYPE_CHECKING, BinaryIO, Final

from vaylix_client.errors import unusable_file

if TYPE_CHECKING:
    from collections.abc import Iterator


_GZIP_START: Final = b"\x1f\x8b"
# The first bytes of gzip, Zstandard, xz, zip and bzip2.
COMPRESSED_PATTERN: Final = rb"\x1f\x8b|\x28\xb5\x2f\xfd|\xfd7zXZ|PK\x03\x04|BZh\d1AY&SY"


def unpacked_blocks(file: BinaryIO, name: str, block_bytes: int) -> Iterator[bytes]:
    """Yield the content of a file or pipe. Raise `ConfigurationError` and `OSError`."""
    first = file.read(block_bytes)
    if not isinstance(first, bytes):
        raise TypeError(f"{name} must be opened in binary mode")
    whole = _Rewound(first, file)
    source = gzip.GzipFile(fileobj=whole, mode="rb") if first.startswith(_GZIP_START) else whole
    try:
        yield from iter(partial(source.read, block_bytes), b"")
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        why = f"{name} is compressed with gzip, and is damaged or incomplete ({error})"
        raise unusable_file(why, "use another copy") from None


class _Rewound(io.RawIOBase):
    """A stream that begins with the bytes that were already read from it."""

    def __init__(self, start: bytes, rest: BinaryIO) -> None:
        self._start = io.BytesIO(start)
        self._rest = rest

    def read(self, size: int = -1) -> bytes:
        assert size >= 0
        data = self._start.read(size)
        return data + self._rest.read(size - len(data))
