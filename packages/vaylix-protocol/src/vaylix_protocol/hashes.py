"""The value of a key that holds a Redis hash.

It is a stored format: a MessagePack map from `bin` to `bin`, with at least one field, in the order
in which the fields were created. Only the kind of an entry says that its value is a hash.
"""

from __future__ import annotations

from typing import Final

import msgspec

__all__ = ["KIND", "decode_hash", "encode_hash"]

KIND: Final = 1
"""The kind of an entry whose value is a hash. That of a string is 0."""

_DECODER: Final = msgspec.msgpack.Decoder(dict[bytes, bytes])


def encode_hash(fields: dict[bytes, bytes]) -> bytes:
    """Return the value for these fields; raises ValueError if there are none."""
    if not fields:
        raise ValueError("a hash needs at least one field")
    return msgspec.msgpack.encode(fields)


def decode_hash(value: bytes) -> dict[bytes, bytes]:
    """Return the fields of a value; raises ValueError if it is malformed."""
    try:
        fields = _DECODER.decode(value)
    except msgspec.DecodeError as error:
        raise ValueError(f"the value is not a hash: {error}") from None
    if not fields:
        raise ValueError("the value is not a hash: it has no fields")
    return fields
