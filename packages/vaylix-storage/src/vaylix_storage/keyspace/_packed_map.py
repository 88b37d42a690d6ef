"""The value of a hash, as log commands read and edit it; storage-format.md describes its bytes.

Every node must arrive at the same bytes, so `native/packed_map.h` follows the same rules:

- A new field is the last of its page. If the page then has more than `_PAGE_FIELDS_MAX`, it is
  split in the middle of its checksums. An empty page is removed at the end of the command.
- An edited value has the shortest encoding, and a single page has no array around it.
- A value is malformed unless it has a page for each start, and the starts ascend from 0. A page is
  malformed unless it has fields and the shortest encoding. A command checks only the pages that
  it uses. Of two fields with one name, the first counts.
"""

from __future__ import annotations

from bisect import bisect
from itertools import chain
from typing import Final
from zlib import crc32

import msgspec

_PAGE_FIELDS_MAX: Final = 128
_CHECKSUM_END: Final = 2**32
# The headers of a new field and of a split take no more.
_EDIT_BYTES_MAX: Final = 48
# Those of a longer value and of its page grow by no more.
_GROWTH_BYTES_MAX: Final = 6
# The size of a header of a map or an array by its first byte, if that does not hold the count.
_HEADER_BYTES: Final = {b"\xdc": 3, b"\xdd": 5, b"\xde": 3, b"\xdf": 5}
_ENCODE: Final = msgspec.msgpack.encode
_DECODE_WORDS: Final = msgspec.msgpack.Decoder(list[bytes]).decode
_DECODE_PAGED: Final = msgspec.msgpack.Decoder(tuple[list[int], list[bytes]]).decode
# The errors for a malformed value.
MALFORMED: Final = (ValueError, msgspec.DecodeError)


class PackedMap:
    """The value of a hash, or one without fields. A malformed value raises ValueError.

    It decodes pages on demand. A decoded page has names and values in turn, and never changes.

    Each access takes time in proportion to its page, and an import can make very large ones. With
    `divides`, an access first splits such a page. Log commands must not do that.
    """

    def __init__(self, value: bytes | None = None, *, divides: bool = False) -> None:
        self._divides = divides
        self._starts = [0]
        self._pages: list[bytes | list[bytes]] = [[] if value is None else value]
        # An upper bound of the encoded size; 0 without fields.
        self.size = len(value or b"")
        self._field_count: int | None = None
        if value is not None and value.startswith(b"\x92"):
            starts, pages = _DECODE_PAGED(value)
            bounds = [*starts, _CHECKSUM_END]
            if bounds[0] or len(starts) != len(pages) or bounds != sorted(set(bounds)):
                raise ValueError("the pages do not match their starts")
            self._starts, self._pages = starts, [*pages]

    def copy(self) -> PackedMap:
        """Return a map that shares the pages."""
        other = PackedMap(divides=self._divides)
        other._starts, other._pages, other.size = self._starts.copy(), self._pages.copy(), self.size
        other._field_count = self._field_count
        return other

    def encode(self) -> bytes:
        """Return the stored form, and make `size` exact."""
        pages = [page if isinstance(page, bytes) else _encode_page(page) for page in self._pages]
        value = pages[0] if len(pages) == 1 else _ENCODE((self._starts, pages))
        self.size = len(value)
        return value

    def count(self) -> int:
        """Return the number of fields; only the headers of the pages are checked."""
        if self._field_count is None:
            counts = [_count(p) if isinstance(p, bytes) else len(p) // 2 for p in self._pages]
            self._field_count = sum(counts)
        return self._field_count

    def words(self) -> tuple[bytes, ...]:
        """Return all names and values in turn."""
        return tuple(chain.from_iterable(map(self._decoded, range(len(self._pages)))))

    def page(self, cursor: int) -> tuple[list[bytes], int]:
        """Return the page at a cursor, and the next cursor. The first and the last cursor are 0."""
        following = bisect(self._starts, cursor)
        cursor = self._starts[following] if following < len(self._starts) else 0
        # It is not kept, so that a listing decodes only one page at a time.
        return _decode_page(self._pages[following - 1]), cursor

    def get(self, name: bytes) -> bytes | None:
        """Return the value of a field, or None."""
        _, page, position = self._locate(name)
        return page[position + 1] if position < len(page) else None

    def put(self, name: bytes, value: bytes | None) -> int:
        """Write a field; return the change of the count. After None, call `drop_empty_pages`."""
        index, page, position = self._locate(name)
        old, field = page[position : position + 2], [] if value is None else [name, value]
        self._pages[index] = page[:position] + field + page[position + 2 :]
        gained, growth = bool(field) - bool(old), sum(map(len, field)) - sum(map(len, old))
        self.size += growth + (_EDIT_BYTES_MAX if gained > 0 else _GROWTH_BYTES_MAX * (growth > 0))
        if self._field_count is not None:
            self._field_count += gained
        if gained > 0 and len(page) >= 2 * _PAGE_FIELDS_MAX:
            self._split(index)
        return gained

    def drop_empty_pages(self) -> bool:
        """Return whether a page is left."""
        while [] in self._pages:
            index = self._pages.index([])
            del self._pages[index], self._starts[index]
        self._starts[:1] = [0]
        return bool(self._pages)

    def _locate(self, name: bytes) -> tuple[int, list[bytes], int]:
        """Return the index of a page, the page, and the position of the name or of its end."""
        index = bisect(self._starts, crc32(name)) - 1
        page = self._decoded(index)
        if self._divides and len(page) > 2 * _PAGE_FIELDS_MAX and self._split(index):
            self.size += _EDIT_BYTES_MAX
            return self._locate(name)
        return index, page, 2 * [*page[::2], name].index(name)

    def _decoded(self, index: int) -> list[bytes]:
        self._pages[index] = words = _decode_page(self._pages[index])
        return words

    def _split(self, index: int) -> bool:
        """Split a page in the middle of its checksums; return whether that was possible."""
        page = self._decoded(index)
        checksums = list(map(crc32, page[::2]))
        low, high = min(checksums), max(checksums)
        pivot = high - (high - low) // 2
        # Fields in the wrong page must not put the starts out of order.
        start, end, *_ = *self._starts[index : index + 2], _CHECKSUM_END
        if not (low < high and start < pivot < end):
            return False
        halves: list[list[bytes]] = [[], []]
        for position, checksum in enumerate(checksums):
            halves[checksum >= pivot] += page[2 * position : 2 * position + 2]
        self._pages[index : index + 1] = halves
        self._starts.insert(index + 1, pivot)
        return True


def _header(count: int) -> bytes:
    if count < 16:
        return bytes((0x80 | count,))
    return b"\xde" + count.to_bytes(2) if count < 2**16 else b"\xdf" + count.to_bytes(4)


def _count(page: bytes) -> int:
    header = page[: _HEADER_BYTES.get(page[:1], 1)]
    count = int.from_bytes(header[1:]) or int.from_bytes(header) & 0x0F
    if not 0 < count <= len(page) // 4 or header != _header(count):
        raise ValueError("a page has no valid header")
    return count


def _items(container: bytes) -> memoryview:
    return memoryview(container)[_HEADER_BYTES.get(container[:1], 1) :]


def _decode_page(page: bytes | list[bytes]) -> list[bytes]:
    if not isinstance(page, bytes):
        return page
    # A dict would hide a name that occurs twice.
    words = _DECODE_WORDS(b"\xdd" + (2 * _count(page)).to_bytes(4) + _items(page))
    if _encode_page(words) != page:
        raise ValueError("a page does not have the shortest encoding")
    return words


def _encode_page(words: list[bytes]) -> bytes:
    return _header(len(words) // 2) + _items(_ENCODE(words))
