"""The primitive encodings: one reader for all of them, and one function to write each.

What is read comes from the peer, so a violation is a RemoteProtocolError. What is written comes
from our own caller, so a value that does not fit is a LocalProtocolError. Lengths and counts are
checked against the bytes that are left before anything is read or allocated.
"""

from __future__ import annotations

import struct
from typing import Final

from vaylix_protocol.errors import ErrorCode, LocalProtocolError, RemoteProtocolError

_U16: Final = struct.Struct(">H")
_U32: Final = struct.Struct(">I")
_U64: Final = struct.Struct(">Q")
_I64: Final = struct.Struct(">q")
# The encoded lengths of usual keys. A lookup is faster than packing, most of all when compiled.
_SHORT_MAX: Final = 255
_SHORT_LENGTHS: Final = [_U16.pack(length) for length in range(_SHORT_MAX + 1)]


def check_utf8(data: bytes) -> bytes:
    """Return `data` if it is UTF-8, else raise TRN-012."""
    if not data.isascii():
        _decode(data)
    return data


def _decode(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise RemoteProtocolError.of(ErrorCode.INVALID_UTF8) from None


class Reader:
    """A cursor over one message body.

    Each method consumes one field, or raises RemoteProtocolError: TRN-007 if the body
    is too short, TRN-008 for a flag or tag with another value than the allowed ones, TRN-012 for
    text that is not UTF-8. `end` raises TRN-008 if something is left.
    """

    __slots__ = ("_body", "_position")

    def __init__(self, body: bytes, position: int = 0) -> None:
        self._body = body
        self._position = position

    @property
    def left_bytes(self) -> int:
        """How many bytes have not been read yet."""
        return len(self._body) - self._position

    def rewound(self, left_bytes: int) -> Reader:
        """Return a reader of the same body that has `left_bytes` left."""
        return Reader(self._body, len(self._body) - left_bytes)

    def read(self, length: int) -> bytes:
        """Read `length` bytes as they are."""
        start = self._position
        stop = start + length
        if stop > len(self._body):
            raise RemoteProtocolError.of(ErrorCode.UNEXPECTED_END_OF_FRAME)
        self._position = stop
        return self._body[start:stop]

    def rest(self) -> bytes:
        """Read everything that is left."""
        return self.read(self.left_bytes)

    def end(self) -> None:
        """Check that nothing is left."""
        if self._position != len(self._body):
            raise RemoteProtocolError.of(ErrorCode.CORRUPTED_PAYLOAD)

    def u8(self) -> int:
        """Read a number of 8 bits."""
        position = self._position
        if position >= len(self._body):
            raise RemoteProtocolError.of(ErrorCode.UNEXPECTED_END_OF_FRAME)
        self._position = position + 1
        return self._body[position]

    def u16(self) -> int:
        """Read a number of 16 bits."""
        return int.from_bytes(self.read(2), "big")

    def u32(self) -> int:
        """Read a number of 32 bits."""
        # Compiled, this takes a fraction of the time of `int.from_bytes`.
        data = self.read(4)
        return data[0] << 24 | data[1] << 16 | data[2] << 8 | data[3]

    def u64(self) -> int:
        """Read a number of 64 bits."""
        return int.from_bytes(self.read(8), "big")

    def i64(self) -> int:
        """Read a signed number of 64 bits."""
        return int.from_bytes(self.read(8), "big", signed=True)

    def flag(self) -> bool:
        """Read a boolean; also tells whether an optional field is present."""
        value = self.u8()
        if value > 1:
            raise RemoteProtocolError.of(ErrorCode.CORRUPTED_PAYLOAD)
        return value == 1

    def bytes16(self) -> bytes:
        """Read bytes with a length of 16 bits."""
        # Without further calls, since a batch has hundreds of keys.
        body, start = self._body, self._position + 2
        stop = start + (body[start - 2] << 8 | body[start - 1]) if start <= len(body) else start
        if stop > len(body):
            raise RemoteProtocolError.of(ErrorCode.UNEXPECTED_END_OF_FRAME)
        self._position = stop
        return body[start:stop]

    def key16(self) -> bytes:
        """Read UTF-8 with a length of 16 bits, as bytes."""
        key = self.bytes16()
        return key if key.isascii() else check_utf8(key)

    def key32(self) -> bytes:
        """Read UTF-8 with a length of 32 bits, as bytes."""
        return check_utf8(self.read(self.u32()))

    def text16(self) -> str:
        """Read text with a length of 16 bits."""
        return _decode(self.read(self.u16()))

    def text32(self) -> str:
        """Read text with a length of 32 bits."""
        return _decode(self.read(self.u32()))

    def value(self) -> bytes:
        """Read opaque bytes with a length of 32 bits."""
        return self.read(self.u32())


def write_u16(value: int) -> bytes:
    """Write a number of 16 bits; TRN-008 if it does not fit."""
    return _pack(_U16, value)


def write_u32(value: int) -> bytes:
    """Write a number of 32 bits; TRN-008 if it does not fit."""
    return _pack(_U32, value)


def write_u64(value: int) -> bytes:
    """Write a number of 64 bits; TRN-008 if it does not fit."""
    return _pack(_U64, value)


def write_i64(value: int) -> bytes:
    """Write a signed number of 64 bits; TRN-008 if it does not fit."""
    return _pack(_I64, value)


def _pack(layout: struct.Struct, value: int) -> bytes:
    try:
        return layout.pack(value)
    except struct.error:
        # Callers without a type checker hand over a float or a str as well.
        if not isinstance(value, int):
            raise TypeError(f"expected int, got {type(value).__name__}") from None
        raise LocalProtocolError.of(ErrorCode.CORRUPTED_PAYLOAD) from None


def write_bool(value: bool) -> bytes:  # noqa: FBT001 - the flag is the datum
    """Write a boolean."""
    return b"\x01" if value else b"\x00"


def write_value(data: bytes) -> bytes:
    """Write opaque bytes with a length of 32 bits; TRN-008 if they are too long."""
    return _pack(_U32, len(data)) + data


def write_key16(key: bytes) -> bytes:
    """Write UTF-8 with a length of 16 bits; TRN-012 if it is not UTF-8, TRN-008 if too long."""
    if key.isascii() and len(key) <= _SHORT_MAX:
        return _SHORT_LENGTHS[len(key)] + key
    _check_own_utf8(key)
    return write_u16(len(key)) + key


def write_keys16(keys: tuple[bytes, ...]) -> bytes:
    """Do as `write_key16` for each key, with one check for all of the usual ones."""
    parts: list[bytes] = []
    for key in keys:
        parts.append(_SHORT_LENGTHS[len(key)] if len(key) <= _SHORT_MAX else write_u16(len(key)))
        parts.append(key)
    data = b"".join(parts)
    return data if data.isascii() else b"".join([write_key16(key) for key in keys])


def write_key32(key: bytes) -> bytes:
    """Write UTF-8 with a length of 32 bits; TRN-012 if it is not UTF-8."""
    _check_own_utf8(key)
    return write_u32(len(key)) + key


def write_text16(text: str) -> bytes:
    """Write text with a length of 16 bits; TRN-008 if it is too long."""
    data = encode_text(text)
    return write_u16(len(data)) + data


def write_text32(text: str) -> bytes:
    """Write text with a length of 32 bits."""
    data = encode_text(text)
    return write_u32(len(data)) + data


def encode_text(text: str) -> bytes:
    """Encode as UTF-8; TRN-012 for a lone surrogate, which has no encoding."""
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise LocalProtocolError.of(ErrorCode.INVALID_UTF8) from None


def _check_own_utf8(key: bytes) -> None:
    if key.isascii():
        return
    try:
        key.decode()
    except UnicodeDecodeError:
        raise LocalProtocolError.of(ErrorCode.INVALID_UTF8) from None
