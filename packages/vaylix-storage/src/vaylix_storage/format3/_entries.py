"""Entries of the format-3 log.

An entry is a MessagePack map. msgspec encodes an `Entry` to the same bytes as Vaylix 0.9.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from vaylix_storage.format3._messagepack import (
    MalformedError,
    as_fields,
    as_struct,
    as_type,
    decode_value,
)

_Unsigned = Annotated[int, msgspec.Meta(ge=0)]
_Signed = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


class SetOperation(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Replace a value; the version is that of the record, the time to live is cleared."""

    key: str
    value: bytes
    version: _Unsigned = 1


class KeyOperation(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Delete a key, or drop its time to live."""

    key: str


class ExpireOperation(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Set the absolute expiry of a key that is there."""

    key: str
    expires_at_ms: _Unsigned


class AddOperation(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Add to a decimal."""

    key: str
    delta: _Signed


class OperationVariant(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Exactly one of these; the field names are those of the file."""

    Set: SetOperation | msgspec.UnsetType = msgspec.UNSET
    Delete: KeyOperation | msgspec.UnsetType = msgspec.UNSET
    Expire: ExpireOperation | msgspec.UnsetType = msgspec.UNSET
    Persist: KeyOperation | msgspec.UnsetType = msgspec.UNSET
    CheckInteger: AddOperation | msgspec.UnsetType = msgspec.UNSET

    def count(self) -> int:
        """Return how many of the fields are set."""
        fields = (self.Set, self.Delete, self.Expire, self.Persist, self.CheckInteger)
        return sum(field is not msgspec.UNSET for field in fields)


Operation: TypeAlias = OperationVariant | Literal["Clear"]


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """One command, or one transaction, of the log of Vaylix 0.9."""

    sequence: _Unsigned
    term: _Unsigned = 0
    created_at_ms: _Unsigned
    operations: list[Operation]


_PAYLOADS: Final[dict[str, type[msgspec.Struct]]] = {
    "Set": SetOperation,
    "Delete": KeyOperation,
    "Expire": ExpireOperation,
    "Persist": KeyOperation,
    "CheckInteger": AddOperation,
}
_DECODER: Final = msgspec.msgpack.Decoder(Entry)


def decode_entry(data: bytes) -> Entry:
    """Return the entry that `data` begins with. Raises MalformedError."""
    try:
        entry = _DECODER.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return _decode_tolerantly(data)
    for operation in entry.operations:
        if operation != "Clear" and operation.count() != 1:
            return _decode_tolerantly(data)
    return entry


def _decode_tolerantly(data: bytes) -> Entry:
    fields = as_fields(decode_value(data), Entry.__struct_fields__)
    if isinstance(operations := fields.get("operations"), list):
        fields["operations"] = [_operation(value) for value in operations]
    return as_type(fields, Entry)


def _operation(value: object) -> object:
    if value == "Clear":
        return value
    variants = as_type(value, dict[str, object])
    if len(variants) != 1:
        raise MalformedError("an operation has exactly one name")
    [(name, payload)] = variants.items()
    if name not in _PAYLOADS:
        raise MalformedError(f"there is no operation {name!r}")
    return {name: as_struct(payload, _PAYLOADS[name])}
