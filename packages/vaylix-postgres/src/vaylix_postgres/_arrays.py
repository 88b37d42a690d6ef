"""Arrays in PostgreSQL's binary format. psycopg's list adapters take ten times longer."""

from __future__ import annotations

from struct import Struct, pack, unpack_from
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection


_BYTEA: Final = 17
_BIGINT: Final = 20
# Dimensions, whether there are NULLs, type of the elements, their number, first index.
_HEAD: Final = Struct(">iiIii")
_LENGTH: Final = Struct(">i")


def bigint(number: int) -> bytes:
    """Return a `bigint`: an unsigned 64-bit number, stored bit for bit."""
    return number.to_bytes(8)


def bigint_array(numbers: Collection[int]) -> bytes:
    """Return a `bigint[]` of unsigned 64-bit numbers."""
    items = [8] * (2 * len(numbers))
    items[1::2] = numbers
    return _HEAD.pack(1, 0, _BIGINT, len(numbers), 1) + pack(">" + "iQ" * len(numbers), *items)


def bigints_of(array: bytes) -> tuple[int, ...]:
    """Return the numbers of a `bigint[]` of one dimension without NULLs."""
    count = (len(array) - _HEAD.size) // (_LENGTH.size + 8)
    return unpack_from(">" + "4xQ" * count, array, _HEAD.size) if count > 0 else ()


def bytea_array(texts: Collection[bytes]) -> bytes:
    """Return a `bytea[]`."""
    parts = [_HEAD.pack(1, 0, _BYTEA, len(texts), 1)]
    for text in texts:
        parts += (_LENGTH.pack(len(text)), text)
    return b"".join(parts)
