"""A tolerant MessagePack reader, for what the strict and fast one rejects.

Format 3 was written by a library that reads more than it writes: structures also as positional
arrays, byte values also as text or as arrays of numbers, and bytes after the value. A typed decoder
takes the usual form; where it refuses, these functions bring the value into that form.
"""

from __future__ import annotations

import re
from typing import Annotated, Final, TypeVar

import msgspec

# Only this error tells where the first value ends.
_TRAILING: Final = re.compile(r"trailing characters \(byte ([0-9]+)\)")

_Byte = Annotated[int, msgspec.Meta(ge=0, le=255)]
_T = TypeVar("_T")
_S = TypeVar("_S", bound=msgspec.Struct)


class MalformedError(ValueError):
    """The bytes are not what they should be; the caller says which file and where."""


def decode_value(data: bytes) -> object:
    """Return the first value in `data`; what follows it is ignored. Raises MalformedError."""
    try:
        return msgspec.msgpack.decode(data)
    except UnicodeDecodeError as error:
        raise MalformedError(f"a text is not UTF-8: {error}") from error
    except (msgspec.MsgspecError, RecursionError, TypeError) as error:
        # msgspec 0.19 raises TypeError for a map that is the key of another.
        if (end := _TRAILING.search(str(error))) is None:
            raise MalformedError(str(error)) from error
    return decode_value(data[: int(end[1])])


def as_type(value: object, kind: type[_T]) -> _T:
    """Return a decoded value as this type; raises MalformedError if it does not fit."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise MalformedError(str(error)) from error


def as_fields(value: object, names: tuple[str, ...]) -> dict[str, object]:
    """Return the fields of a structure, written as a map or as an array in the order of `names`.

    What is not there is not in the result.
    """
    if isinstance(value, list):
        return dict(zip(names, value, strict=False))
    return as_type(value, dict[str, object])


def as_struct(value: object, kind: type[_S]) -> _S:
    """Return a structure whose class has the fields in their order. Only `value` holds bytes."""
    fields = as_fields(value, kind.__struct_fields__)
    if "value" in fields and "value" in kind.__struct_fields__:
        fields["value"] = as_bytes(fields["value"])
    return as_type(fields, kind)


def as_bytes(value: object) -> bytes:
    """Return a byte value, written as bytes, as text, or as an array of numbers."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    return bytes(as_type(value, list[_Byte]))
