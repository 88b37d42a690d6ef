"""The encoding of the value of a key that holds a Redis hash.

The bytes do not show that a value is a hash. Only its *kind* does, a type number that is stored
with the key.

The encoding is a stored format, in MessagePack. A *page* is a map from `bin` to `bin` with at least
one field. A small hash is one page, in the order in which its fields were created.

A larger hash is `[[start ...], [page as bin ...]]`. Each page has a *start*, the lowest checksum of
a field name that it covers. The starts ascend from 0, and a field lies in the last page whose start
is at most the CRC-32 of its name. So a command decodes only the pages of its fields, and a start is
a cursor that stays valid while the hash changes.
"""

from __future__ import annotations

from bisect import bisect
from itertools import groupby, pairwise
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

__all__ = ["KIND", "Hash", "checked_pages", "decode_hash", "encode_hash"]

KIND: Final = 1
"""The kind (type number) of a value that is a hash. That of a string is 0."""

# A page with more fields is split.
_PAGE_FIELDS_MAX: Final = 128
# What a page adds to a value beside its bytes, at most.
_PAGE_HEADER_BYTES: Final = 16
_PAGED: Final = b"\x92"
_ONE_START: Final = [0]
_EMPTY_PAGE: Final = b"\x80"
# The bytes of the length of a map, by its first byte; a shorter map has it in that byte.
_LENGTH_BYTES: Final = {0xDE: 2, 0xDF: 4}
_ENCODE: Final = msgspec.msgpack.encode
_DECODE_PAGE: Final = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode
_DECODE_PAGED: Final = msgspec.msgpack.Decoder(tuple[list[int], list[bytes]]).decode


def encode_hash(fields: dict[bytes, bytes]) -> bytes:
    """Return the encoded hash with these fields; raises ValueError if there are none."""
    if not fields:
        raise ValueError("a hash needs at least one field")
    return Hash().updated(fields)[0].value


def decode_hash(value: bytes) -> dict[bytes, bytes]:
    """Return the fields of an encoded hash; raises ValueError if it is malformed."""
    return {name: each for page in checked_pages(value) for name, each in page.items()}


def checked_pages(value: bytes) -> Iterator[dict[bytes, bytes]]:
    """Yield the fields of an encoded hash page by page; raises ValueError if it is malformed.

    Unlike `decode_hash`, this lets an event loop serve other clients between two pages.
    """
    try:
        starts, pages = _DECODE_PAGED(value) if value.startswith(_PAGED) else ([0], [value])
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
    """An immutable view of an encoded hash, which decodes pages on demand.

    The caller must pass a valid encoding, or `b""` for a hash without fields.
    """

    __slots__ = ("_pages", "_starts", "_value", "size")

    def __init__(self, value: bytes = b"") -> None:
        self._value = value
        self.size = len(value)
        """An upper bound of `len(self.value)`, known without encoding; 0 for an empty hash."""
        self._starts, self._pages = (
            _DECODE_PAGED(value) if value[:1] == _PAGED else (_ONE_START, [value or _EMPTY_PAGE])
        )

    @property
    def value(self) -> bytes:
        """The encoded hash, as it is stored. It is computed at most once."""
        if self.size and not self._value:
            self._value = _ENCODE((self._starts, self._pages))
        return self._value

    def count(self) -> int:
        """Return the number of fields."""
        return sum(map(_field_count, self._pages))

    def get(self, names: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each field, None if it is absent."""
        found = {}
        for index, group in self._by_page(names):
            page = _DECODE_PAGE(self._pages[index])
            for name in group:
                found[name] = page.get(name)
        return [found[name] for name in names]

    def page(self, cursor: int) -> tuple[dict[bytes, bytes], int]:
        """Return the fields of the page at `cursor`, and the cursor of the next page.

        Pass 0 for the first page. A returned cursor of 0 means that this page is the last.
        """
        following = bisect(self._starts, cursor)
        cursor = self._starts[following] if following < len(self._starts) else 0
        return _DECODE_PAGE(self._pages[following - 1]), cursor

    def pages(self) -> Iterator[dict[bytes, bytes]]:
        """Yield all fields, page by page."""
        return map(_DECODE_PAGE, self._pages)

    def compactions(self) -> Iterator[bytes]:
        """Yield ever shorter encodings of this hash, all with the same fields.

        Each merges the pages of the one before in pairs, until one page is left. An import uses
        them for a hash that exceeds the server's size limit.
        """
        starts, pages = self._starts, list(self.pages())
        while len(pages) > 1:
            pairs = zip(pages[::2], [*pages[1::2], {}], strict=False)
            starts, pages = starts[::2], [first | second for first, second in pairs]
            yield _ENCODE((starts, list(map(_ENCODE, pages))) if len(pages) > 1 else pages[0])

    def updated(self, changes: Mapping[bytes, bytes | None]) -> tuple[Hash, int]:
        """Return a new hash with `changes` applied, and the net change in its number of fields.

        A value of None deletes its field.
        """
        # The usual write, which sets fields of a small hash, needs no paging.
        if len(self._pages) == 1 and None not in changes.values():
            fields: dict[bytes, Any] = _DECODE_PAGE(self._pages[0])
            count = len(fields)
            fields.update(changes)
            if 0 < len(fields) <= _PAGE_FIELDS_MAX:
                return Hash(_ENCODE(fields)), len(fields) - count
        starts, pages, gained = self._starts.copy(), self._pages.copy(), 0
        for index, group in self._by_page(changes):
            page = _DECODE_PAGE(pages[index])
            gained -= len(page)
            for name in group:
                if (value := changes[name]) is None:
                    page.pop(name, None)
                else:
                    page[name] = value
            gained += len(page)
            starts[index : index + 1], pages[index : index + 1] = _split(starts[index], page)
        if len(pages) < 2:
            return Hash(*pages), gained
        paged = Hash()
        paged._starts, paged._pages = [0, *starts[1:]], pages
        paged.size = sum(map(len, pages)) + _PAGE_HEADER_BYTES * len(pages)
        return paged, gained

    def _by_page(self, names: Iterable[bytes]) -> list[tuple[int, Iterable[bytes]]]:
        """Group names by the index of their page; the last is first, so that a split moves none."""
        if len(self._pages) == 1:
            return [(0, names)]
        groups: dict[int, list[bytes]] = {}
        for name in names:
            groups.setdefault(bisect(self._starts, crc32(name)) - 1, []).append(name)
        return sorted(groups.items(), reverse=True)


def _split(start: int, fields: dict[bytes, bytes]) -> tuple[list[int], list[bytes]]:
    """Return the starts and pages for the fields of one page: none, one, or half-full ones."""
    if len(fields) <= _PAGE_FIELDS_MAX:
        return ([start], [_ENCODE(fields)]) if fields else ([], [])
    starts = [start]
    pages: list[dict[bytes, bytes]] = [{}]
    for checksum, names in groupby(sorted(fields, key=crc32), crc32):
        if len(pages[-1]) > _PAGE_FIELDS_MAX // 2:
            starts.append(checksum)
            pages.append({})
        for name in names:
            pages[-1][name] = fields[name]
    return starts, [_ENCODE(page) for page in pages]


def _field_count(page: bytes) -> int:
    size = _LENGTH_BYTES.get(page[0])
    return int.from_bytes(page[1 : 1 + size]) if size else page[0] & 0x0F
