"""PostgreSQL's binary array format. psycopg's list adapters take ten times longer for these."""

from __future__ import annotations

from struct import Struct, pack
from typing import TYPE_CHECKING, Final

from psycopg.adapt import Dumper
from psycopg.pq import Format

if TYPE_CHECKING:
    from psycopg.abc import AdaptContext

__all__ = ["Numbers", "Texts", "register"]

_BYTEA: Final = 17
_BIGINT: Final = 20
# Dimensions, whether there are NULLs, type of the elements, their number, first index.
_HEAD: Final = Struct(">iiIii")
_LENGTH: Final = Struct(">i")


class Texts(list[bytes]):
    """The elements of a `bytea[]`."""


class Numbers(list[int]):
    """The elements of a `bigint[]`: unsigned 64-bit numbers, stored bit for bit."""


class _TextsDumper(Dumper):
    format = Format.BINARY
    oid = 1001

    def dump(self, obj: Texts) -> bytes:
        parts = [_HEAD.pack(1, 0, _BYTEA, len(obj), 1)]
        for text in obj:
            parts += (_LENGTH.pack(len(text)), text)
        return b"".join(parts)


class _NumbersDumper(Dumper):
    format = Format.BINARY
    oid = 1016

    def dump(self, obj: Numbers) -> bytes:
        items = [8] * (2 * len(obj))
        items[1::2] = obj
        return _HEAD.pack(1, 0, _BIGINT, len(obj), 1) + pack(">" + "iQ" * len(obj), *items)


def register(context: AdaptContext) -> None:
    """Register both array types with a connection."""
    assert context.adapters is not None
    context.adapters.register_dumper(Texts, _TextsDumper)
    context.adapters.register_dumper(Numbers, _NumbersDumper)
