"""The encoding of the value of a key that holds a Redis hash.

The bytes do not show that a value is a hash. Only its *kind* does, a type number that is stored
with the key.

The encoding is a stored format, in MessagePack. A *page* is a map from `bin` to `bin` with at least
one field. A small hash is one page, in the order in which its fields were created.

A larger hash is `[[start ...], [page as bin ...]]`. Each page has a *start*, the lowest checksum of
a field name that it covers. The starts ascend from 0, and a field lies in the last page whose start
is at most the CRC-32 of its name. So a command decodes only the pages of its fields, and a start is
a cursor that stays valid while the hash changes.

This module converts whole values. vaylix-storage edits their pages.
"""

from __future__ import annotations

from itertools import groupby, pairwise
from typing import TYPE_CHECKING, Final
from zlib import crc32

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterator

__all__ = ["KIND", "Hash", "checked_pages", "decode_hash", "encode_hash"]

KIND: Final = 1
"""The kind (type number) of a value that is a hash. That of a string is 0."""

# A page with more fields is split.
_PAGE_FIELDS_MAX: Final = 128
_PAGED: Final = b"\x92"
_ENCODE: Final = msgspec.msgpack.encode
_DECODE_PAGE: Final = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode
_DECODE_PAGED: Final = msgspec.msgpack.Decoder(tuple[list[int], list[bytes]]).decode


def encode_hash(fields: dict[bytes, bytes]) -> bytes:
    """Return the encoded hash with these fields; raises ValueError if there are none."""
    if not fields:
        raise ValueError("a hash needs at least one field")
    if len(fields) <= _PAGE_FIELDS_MAX:
        return _ENCODE(fields)
    # The pages are half full, so that the next edits split none.
    starts = [0]
    pages: list[dict[bytes, bytes]] = [{}]
    for checksum, names in groupby(sorted(fields, key=crc32), crc32):
        if len(pages[-1]) > _PAGE_FIELDS_MAX // 2:
            starts.append(checksum)
            pages.append({})
        for name in names:
            pages[-1][name] = fields[name]
    return _joined(starts, pages)


def decode_hash(value: bytes) -> dict[bytes, bytes]:
    """Return the fields of an encoded hash; raises ValueError if it is malformed."""
    return {name: each for page in checked_pages(value) for name, each in page.items()}


def checked_pages(value: bytes) -> Iterator[dict[bytes, bytes]]:
    """Yield the fields of an encoded hash page by page; raises ValueError if it is malformed.

    Unlike `decode_hash`, this lets an event loop serve other clients between two pages.
    """
    try:
        starts, pages = _parts(value)
        if starts[:1] != [0] or len(starts) != len(pages):
            raise ValueError("the value is not a hash: its pages do not match their starts")
        for (start, end), page in zip(pairwise([*starts, 2**32]), pages, strict=True):
            fields = _DECODE_PAGE(page)
            # The decoder alone would accept a field that occurs twice.
            if not fields or _ENCODE(fields) != page:
                raise ValueError("the value is not a hash: a page is empty, or not canonical")
            if len(pages) > 1 and not all(start <= each < end for each in map(crc32, fields)):
                raise ValueError("the value is not a hash: a field lies in the wrong page")
            yield fields
    except msgspec.DecodeError as error:
        raise ValueError(f"the value is not a hash: {error}") from None


class Hash:
    """A valid encoded hash, or `b""` for none."""

    def __init__(self, value: bytes) -> None:
        self._value = value

    def compactions(self) -> Iterator[bytes]:
        """Yield ever shorter encodings of this hash, all with the same fields.

        Each merges the pages of the one before in pairs, until one page is left. An import uses
        them for a hash that exceeds the server's size limit.
        """
        starts, encoded = _parts(self._value)
        pages = list(map(_DECODE_PAGE, encoded)) if len(encoded) > 1 else []
        while len(pages) > 1:
            pairs = zip(pages[::2], [*pages[1::2], {}], strict=False)
            starts, pages = starts[::2], [first | second for first, second in pairs]
            yield _joined(starts, pages)


def _parts(value: bytes) -> tuple[list[int], list[bytes]]:
    return _DECODE_PAGED(value) if value.startswith(_PAGED) else ([0], [value])


def _joined(starts: list[int], pages: list[dict[bytes, bytes]]) -> bytes:
    return _ENCODE((starts, list(map(_ENCODE, pages))) if len(pages) > 1 else pages[0])
