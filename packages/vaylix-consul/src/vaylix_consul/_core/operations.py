"""The operations of a transaction, and how requests name them. A single write is one, too."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from vaylix_consul._core.fields import bad_body, is_on, json_of, number_of, record_of
from vaylix_consul._core.responses import HttpError, not_offered

if TYPE_CHECKING:
    from collections.abc import Mapping

OPERATIONS_MAX: Final = 128


class Verb(enum.StrEnum):
    """The key/value verbs of `/v1/txn`."""

    SET = "set"
    CAS = "cas"
    LOCK = "lock"
    UNLOCK = "unlock"
    GET = "get"
    GET_OR_EMPTY = "get-or-empty"
    GET_TREE = "get-tree"
    CHECK_INDEX = "check-index"
    CHECK_SESSION = "check-session"
    CHECK_NOT_EXISTS = "check-not-exists"
    DELETE = "delete"
    DELETE_CAS = "delete-cas"
    DELETE_TREE = "delete-tree"


ON_TREES: Final = frozenset((Verb.GET_TREE, Verb.DELETE_TREE))
UNCONDITIONAL: Final = frozenset((Verb.SET, Verb.DELETE))


class Operation(msgspec.Struct, frozen=True, gc=False):
    """A verb with its operands."""

    verb: Verb
    key: bytes
    value: bytes = b""
    flags: int = 0
    index: int = 0
    session: str = ""


class _Element(msgspec.Struct, frozen=True):
    kv: object = None


class _Operands(msgspec.Struct, frozen=True):
    verb: Verb
    key: str = ""
    value: str | list[Annotated[int, msgspec.Meta(ge=0, le=255)]] = ""
    flags: int = 0
    index: int = 0
    session: str | None = None
    namespace: str = ""
    partition: str = ""


def operations_of(body: bytes) -> list[Operation]:
    """Return the operations in the body of a transaction."""
    content = json_of(body)
    if not isinstance(content, list):
        raise bad_body("expected a list of operations")
    if len(content) > OPERATIONS_MAX:
        raise HttpError(
            413, f"Transaction contains too many operations ({len(content)} > {OPERATIONS_MAX})"
        )
    return [_operation_of(record_of(element, _Element)) for element in content]


def _operation_of(element: _Element) -> Operation:
    if element.kv is None:
        raise not_offered("operations other than KV")
    given = record_of(element.kv, _Operands)
    if {given.namespace, given.partition} - {"", "default"}:
        raise not_offered("namespaces and partitions")
    if not (0 <= given.flags < 2**64 and 0 <= given.index < 2**64):
        raise bad_body("Flags and Index must be from 0 to 2^64 - 1")
    # Go's client sends an unset Key as an empty one.
    if given.verb is Verb.DELETE_TREE and not given.key:
        raise bad_body("delete-tree needs a Key; DELETE /v1/kv/?recurse deletes all keys")
    if given.verb is Verb.CHECK_SESSION and given.session is None:
        raise bad_body('check-session needs a Session; "" checks that no session holds the key')
    value, session = _bytes_of(given.value), given.session or ""
    return Operation(given.verb, given.key.encode(), value, given.flags, given.index, session)


def _bytes_of(value: str | list[int]) -> bytes:
    """Decode bytes as Go does: a list of numbers, or base64 in which line breaks are ignored."""
    if isinstance(value, list):
        return bytes(value)
    try:
        return msgspec.convert(value.replace("\n", "").replace("\r", ""), bytes)
    except (msgspec.ValidationError, ValueError):
        raise bad_body("Value must be base64") from None


def put_of(key: bytes, query: Mapping[str, str], value: bytes) -> Operation:
    """Return the operation of a PUT."""
    if ("cas" in query) + ("acquire" in query) + ("release" in query) > 1:
        raise HttpError(400, "Conflicting flags: use only one of cas, acquire and release")
    flags = number_of(query["flags"], "flags") if "flags" in query else 0
    if "cas" in query:
        return Operation(Verb.CAS, key, value, flags, number_of(query["cas"], "cas"))
    if "acquire" in query:
        return Operation(Verb.LOCK, key, value, flags, session=query["acquire"])
    if "release" in query:
        return Operation(Verb.UNLOCK, key, value, flags, session=query["release"])
    return Operation(Verb.SET, key, value, flags)


def delete_of(key: bytes, query: Mapping[str, str]) -> Operation:
    """Return the operation of a DELETE."""
    is_recursive = is_on(query, "recurse", is_strict=True)
    if "cas" not in query:
        return Operation(Verb.DELETE_TREE if is_recursive else Verb.DELETE, key)
    if is_recursive:
        raise HttpError(400, "Conflicting flags: use only one of cas and recurse")
    return Operation(Verb.DELETE_CAS, key, index=number_of(query["cas"], "cas"))
