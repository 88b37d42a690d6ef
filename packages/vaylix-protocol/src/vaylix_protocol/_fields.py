"""The field types that payloads consist of.

A field both reads and writes its value, so the layout in the record of a command serves the decoder
and the encoder.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeVar

from vaylix_protocol._constants import SetCondition, TimeUnit
from vaylix_protocol._expiration import Expiration
from vaylix_protocol._primitives import (
    Reader,
    write_bool,
    write_i64,
    write_key16,
    write_key32,
    write_keys16,
    write_text16,
    write_text32,
    write_u16,
    write_u32,
    write_u64,
    write_value,
)
from vaylix_protocol.errors import ErrorCode, LocalProtocolError, RemoteProtocolError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    import msgspec


T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Field:
    """How one attribute of a command is encoded. `name` identifies the encoding."""

    name: str
    read: Callable[[Reader], object]
    write: Callable[[object], bytes]


def _field(
    name: str, kind: type[T], read: Callable[[Reader], T], write: Callable[[T], bytes]
) -> Field:
    """Make a field whose writer raises TypeError for anything but a `kind`."""

    def write_checked(value: object) -> bytes:
        if not isinstance(value, kind):
            raise TypeError(f"expected {kind.__name__}, got {type(value).__name__}")
        return write(value)

    return Field(name, read, write_checked)


def optional(field: Field) -> Field:
    """Make the field optional: a flag in front, and None if it is absent."""

    def read(reader: Reader) -> object:
        return field.read(reader) if reader.flag() else None

    def write(value: object) -> bytes:
        return b"\x00" if value is None else b"\x01" + field.write(value)

    return Field(f"optional {field.name}", read, write)


def repeated(field: Field) -> Field:
    """Make a tuple of the field, with a count of 16 bits in front."""

    def read(reader: Reader) -> tuple[object, ...]:
        return tuple([field.read(reader) for _ in range(reader.u16())])

    def write(values: tuple[object, ...]) -> bytes:
        return write_u16(len(values)) + b"".join([field.write(value) for value in values])

    return _field(f"repeated {field.name}", tuple, read, write)


def repeated_within(field: Field, size_of: Callable[[object], int], size_max: int) -> Field:
    """Do the same for values whose sizes have a limit in all; more are TRN-008."""
    unbounded = repeated(field)

    def read(reader: Reader) -> object:
        values: list[object] = []
        size = 0
        for _ in range(reader.u16()):
            values.append(field.read(reader))
            size += size_of(values[-1])
            if size > size_max:
                raise RemoteProtocolError.of(ErrorCode.CORRUPTED_PAYLOAD)
        return tuple(values)

    def write(values: object) -> bytes:
        data = unbounded.write(values)
        assert isinstance(values, tuple)
        if sum([size_of(value) for value in values]) > size_max:
            raise LocalProtocolError.of(ErrorCode.CORRUPTED_PAYLOAD)
        return data

    return Field(unbounded.name, read, write)


def record(kind: type[msgspec.Struct], *layout: Field) -> Field:
    """Make the field of a struct from one field for each of its attributes."""
    attributes = tuple(zip(kind.__struct_fields__, layout, strict=True))

    def read(reader: Reader) -> msgspec.Struct:
        return kind(*[field.read(reader) for field in layout])

    def write(value: msgspec.Struct) -> bytes:
        return b"".join([field.write(getattr(value, name)) for name, field in attributes])

    return _field(kind.__name__, kind, read, write)


def one_of(name: str, choices: Mapping[int, tuple[type, Field]]) -> Field:
    """Make a field for several types; a byte in front says which one follows."""
    by_type = {kind: (bytes((tag,)), field) for tag, (kind, field) in choices.items()}

    def read(reader: Reader) -> object:
        choice = choices.get(reader.u8())
        if choice is None:
            raise RemoteProtocolError.of(ErrorCode.CORRUPTED_PAYLOAD)
        return choice[1].read(reader)

    def write(value: object) -> bytes:
        choice = by_type.get(type(value))
        if choice is None:
            raise TypeError(f"expected a {name}, got {type(value).__name__}")
        return choice[0] + choice[1].write(value)

    return Field(name, read, write)


def _read_keys(reader: Reader) -> tuple[bytes, ...]:
    # Every key takes at least two bytes, so a false count runs out of bytes before it costs much.
    return tuple([reader.key16() for _ in range(reader.u16())])


def _write_keys(keys: tuple[bytes, ...]) -> bytes:
    is_plain = set(map(type, keys)) == {bytes}
    data = write_keys16(keys) if is_plain else b"".join([KEY.write(key) for key in keys])
    return write_u16(len(keys)) + data


def _read_pairs(reader: Reader) -> tuple[tuple[bytes, bytes], ...]:
    return tuple([(reader.key16(), reader.value()) for _ in range(reader.u16())])


def _write_pairs(pairs: tuple[tuple[bytes, bytes], ...]) -> bytes:
    parts = [
        write_key16(key) + write_value(value)
        if type(key) is bytes and type(value) is bytes
        else KEY.write(key) + VALUE.write(value)
        for key, value in pairs
    ]
    return write_u16(len(pairs)) + b"".join(parts)


def _read_expiration(reader: Reader) -> object:
    unit = reader.u8()
    if unit == 0:
        return None
    if unit > TimeUnit.MILLISECONDS:
        raise RemoteProtocolError.of(ErrorCode.CORRUPTED_PAYLOAD)
    return Expiration(TimeUnit(unit), reader.u64())


def _write_expiration(value: object) -> bytes:
    if value is None:
        return b"\x00"
    if not isinstance(value, Expiration):
        raise TypeError(f"expected Expiration, got {type(value).__name__}")
    if not isinstance(value.unit, TimeUnit):
        raise TypeError(f"expected TimeUnit, got {type(value.unit).__name__}")
    return bytes((value.unit,)) + write_u64(value.amount)


def _read_condition(reader: Reader) -> SetCondition:
    value = reader.u8()
    if value > SetCondition.XX:
        raise RemoteProtocolError.of(ErrorCode.CORRUPTED_PAYLOAD)
    return SetCondition(value)


def _write_condition(condition: SetCondition) -> bytes:
    return bytes((condition,))


def _read_version(reader: Reader) -> object:
    # Older encoders ended the payload before this field.
    return OPTIONAL_U64.read(reader) if reader.left_bytes else None


def _read_cursor(reader: Reader) -> int:
    # The flags of pattern and count follow in any case; all three are asked for up front.
    if reader.left_bytes < 10:
        raise RemoteProtocolError.of(ErrorCode.UNEXPECTED_END_OF_FRAME)
    return reader.u64()


def _read_address(reader: Reader) -> str:
    """Read the address of CLUSTER JOIN, which one published client writes as s16."""
    left_bytes = reader.left_bytes
    alternative = reader.rewound(left_bytes)
    if left_bytes >= 2 and alternative.u16() == left_bytes - 2 and _is_short(reader):
        return reader.text16()
    return reader.text32()


def _is_short(reader: Reader) -> bool:
    """Say whether an s32 does not use up the rest of the reader."""
    left_bytes = reader.left_bytes
    return left_bytes < 4 or reader.rewound(left_bytes).u32() != left_bytes - 4


KEY: Final = _field("key16", bytes, Reader.key16, write_key16)
KEY32: Final = _field("key32", bytes, Reader.key32, write_key32)
NAME: Final = _field("text16", str, Reader.text16, write_text16)
TEXT: Final = _field("text32", str, Reader.text32, write_text32)
VALUE: Final = _field("value", bytes, Reader.value, write_value)
BOOL: Final = _field("bool", bool, Reader.flag, write_bool)
U16: Final = _field("u16", int, Reader.u16, write_u16)
U32: Final = _field("u32", int, Reader.u32, write_u32)
I64: Final = _field("i64", int, Reader.i64, write_i64)
U64: Final = _field("u64", int, Reader.u64, write_u64)
OPTIONAL_KEY: Final = optional(KEY)
OPTIONAL_KEY32: Final = optional(KEY32)
OPTIONAL_NAME: Final = optional(NAME)
OPTIONAL_U16: Final = optional(U16)
OPTIONAL_U64: Final = optional(U64)
KEYS: Final = _field("keys", tuple, _read_keys, _write_keys)
PAIRS: Final = _field("pairs", tuple, _read_pairs, _write_pairs)
EXPIRATION: Final = Field("expiration", _read_expiration, _write_expiration)
CONDITION: Final = _field("condition", SetCondition, _read_condition, _write_condition)
VERSION: Final = Field("version", _read_version, OPTIONAL_U64.write)
CURSOR: Final = _field("cursor", int, _read_cursor, write_u64)
ADDRESS: Final = _field("address", str, _read_address, write_text32)
JSON: Final = _field("json", bytes, Reader.rest, bytes)
