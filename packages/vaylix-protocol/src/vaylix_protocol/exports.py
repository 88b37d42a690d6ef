"""The lines of an export, which the client and `vaylix backup export` both write.

An *export* is a text file of keys, in which each line is a JSON object for one key. `kind` is the
type of a value: 0 for a string, or `hashes.KIND` for a hash.
"""

from __future__ import annotations

import msgspec

from vaylix_protocol import hashes

__all__ = ["encode_line", "fields_of", "value_field"]


def value_field(value: bytes, kind: int) -> tuple[str, object]:
    """Return the name and the content of the JSON field that holds a value in an export.

    The name is `value` for a string and `hash` for a hash, or `value_base64` and `hash_base64` if
    the data are not valid UTF-8. For the base64 forms the content has bytes, which msgspec encodes
    as base64.

    Raises ValueError for a malformed hash or an unknown kind.
    """
    if not kind:
        try:
            return "value", value.decode()
        except UnicodeDecodeError:
            return "value_base64", value
    fields = fields_of(value, kind)
    try:
        return "hash", {name.decode(): text.decode() for name, text in fields.items()}
    except UnicodeDecodeError:
        return "hash_base64", fields


def fields_of(value: bytes, kind: int) -> dict[bytes, bytes]:
    """Return the fields of a hash. Raises ValueError for a malformed hash or any other kind."""
    if kind != hashes.KIND:
        raise ValueError(f"the value has the unknown kind {kind}; use a newer release")
    return hashes.decode_hash(value)


def encode_line(key: bytes, value: bytes, kind: int, expires_at_ms: int) -> bytes:
    """Return the line for one key, without a newline. Raises ValueError as `value_field` does."""
    name, content = value_field(value, kind)
    line = {"key": key.decode(), name: content}
    if expires_at_ms:
        line["expires_at_ms"] = expires_at_ms
    return msgspec.json.encode(line)
