"""Audit events and their encoding: one compact JSON object per line.

The bytes are those of Vaylix 0.9: fields in a fixed order, keys of `details` in the order of their
code points, and a hash over everything but the hash itself. The hash covers values, not their
notation: the order of keys, white space and unknown fields of a line are not protected, and the
fields `peer`, `username` and `error_code` may be left out when they are null.

A *record* is an event as the log stores it: with its sequence number, its own hash, and the hash of
the record before it. These hashes link the records into a *chain*.
"""

from __future__ import annotations

import hashlib
import re
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, cast
from uuid import UUID

from vaylix_audit._json import U64_MAX, JsonError, JsonObject, JsonValue, parse_json, quote
from vaylix_audit.errors import InvalidEventError, InvalidLineError

if TYPE_CHECKING:
    from collections.abc import Mapping


# The length of the longest allowed line, without its newline. It bounds the memory for reading any
# file. An event with 1 MiB of text fits, even if each byte needs a JSON escape of six bytes.
LINE_BYTES_MAX: Final = 16 * 1024 * 1024
# The `previous_hash` of the first record, which has no record before it.
GENESIS_HASH: Final = "0" * 64
# The request id of an event that no request has caused.
NIL_REQUEST: Final = UUID(int=0)
# The message of Vaylix 0.9 for bytes that are not UTF-8.
NOT_TEXT: Final = "stream did not contain valid UTF-8"

_VERSION: Final = 1
_ALGORITHM: Final = "sha256"
_FIXED_PARTS: Final = (
    f'{{"audit_version":{_VERSION},"sequence":',
    ',"previous_hash":"',
    f'","hash_algorithm":"{_ALGORITHM}","timestamp_ms":',
)
# Three numbers, two hashes, the name of the second one, and a request id.
_BETWEEN_PARTS_BYTES_MAX: Final = 3 * 20 + 2 * 64 + len('","event_hash":"') + 36
_UUID: Final = re.compile("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_UUID_IN_ANY_NOTATION: Final = re.compile("(-?[0-9a-fA-F]){32}")
_FIELDS: Final = (
    "audit_version",
    "sequence",
    "previous_hash",
    "event_hash",
    "hash_algorithm",
    "timestamp_ms",
    "connection_id",
    "peer",
    "username",
    "request_id",
    "opcode",
    "status",
    "error_code",
    "latency_ms",
    "event_type",
    "details",
)
# A line as it is written here, without escapes and the largest numbers. Its groups are the
# sequence, the previous hash, the field of its own hash, that hash, and the details.
# No group is possessive, since Python 3.11.2 would keep a partial match of it.
_USUAL_LINE: Final = re.compile(
    (
        r'\{"audit_version":1,"sequence":(NUMBER),"previous_hash":"(\w{64})",'
        r'("event_hash":"(\w{64})",)"hash_algorithm":"sha256","timestamp_ms":NUMBER,'
        r'"connection_id":NUMBER,"peer":(?:TEXT|null),"username":(?:TEXT|null),'
        r'"request_id":"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}","opcode":TEXT,'
        r'"status":"(?:ok|error|not_found)","error_code":(?:TEXT|null),"latency_ms":NUMBER,'
        r'"event_type":TEXT,"details":\{(TEXT:TEXT(?:,TEXT:TEXT)*)?\}\}'
    )
    .replace("NUMBER", "(?:0|[1-9][0-9]{0,18})")
    .replace("TEXT", r'"[ !#-\[\]-~]*+"')
    .encode()
)
_NULLABLE: Final = frozenset({"peer", "username", "error_code"})


class AuditStatus(Enum):
    """The outcome of the request that an event reports.

    OK is a success, ERROR a failure or refusal, and NOT_FOUND the reply for an absent key.
    """

    OK = "ok"
    ERROR = "error"
    NOT_FOUND = "not_found"


_STATUSES: Final = tuple(AuditStatus)


@dataclass(frozen=True, slots=True)
class _OtherStatus:
    """A decoded status that was written from a member of another enum, such as `HTTPStatus`."""

    value: str


class _Unescaped(str):
    """A request id or status that an earlier release has written and hashed without escapes."""

    __slots__ = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditEvent:
    """An event to record. The defaults are those of an event that no request has caused.

    `timestamp_ms` is Unix time. For an event that reports a request, `peer` is the client's address
    with port, `username` the user who is logged in, and `error_code` the code of the error that the
    client received, if any. Numbers are unsigned and have 64 bits. Values are checked when the
    event is encoded. An event must not contain secrets or values of the database's keys.

    `request_id` is stored as text. It is decoded as a `UUID` if it has the notation of `str(UUID)`.
    """

    event_type: str
    timestamp_ms: int
    details: Mapping[str, str] = field(default_factory=dict, hash=False)
    opcode: str = "RUNTIME"
    status: AuditStatus = AuditStatus.OK
    error_code: str | None = None
    latency_ms: int = 0
    connection_id: int = 0
    peer: str | None = None
    username: str | None = None
    request_id: UUID | str = NIL_REQUEST

    def __post_init__(self) -> None:
        """Copy the details into a read-only mapping, in the order of their keys."""
        details = MappingProxyType(dict(sorted(self.details.items())))
        object.__setattr__(self, "details", details)


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """An event with its position in the chain. Hashes are 64 lower-case hexadecimal digits."""

    event: AuditEvent
    sequence: int
    previous_hash: str
    event_hash: str


def chain_event(event: AuditEvent, sequence: int, previous_hash: str) -> tuple[AuditRecord, bytes]:
    """Return the record of an event at this position, and its line with the newline.

    Raises InvalidEventError for text with lone surrogates, for numbers that do not fit into 64
    bits, and for a line of more than `LINE_BYTES_MAX`.
    """
    _check_values(event, sequence)
    hashed = _hashed_text(event, sequence, previous_hash)
    try:
        event_hash = hashlib.sha256(hashed.encode()).hexdigest()
    except UnicodeEncodeError as error:
        raise InvalidEventError("the event holds a lone surrogate") from error
    line = _line(hashed, sequence, previous_hash, event_hash)
    if len(line) > LINE_BYTES_MAX + 1:
        raise InvalidEventError(f"the event needs more than {LINE_BYTES_MAX} bytes")
    return AuditRecord(event, sequence, previous_hash, event_hash), line


def encode_record(record: AuditRecord) -> bytes:
    """Return the line of a record, with its newline."""
    hashed = _hashed_text(record.event, record.sequence, record.previous_hash)
    return _line(hashed, record.sequence, record.previous_hash, record.event_hash)


def hash_record(record: AuditRecord) -> str:
    """Compute the hash of a record's content. In an intact record it equals `event_hash`."""
    hashed = _hashed_text(record.event, record.sequence, record.previous_hash)
    return hashlib.sha256(hashed.encode()).hexdigest()


def decode_record(line: bytes) -> AuditRecord:
    """Decode a line, with or without its newline. Its position in a chain is not checked.

    Raises InvalidLineError if the line is not a record. The message is worded as in release 0.9 of
    Vaylix, unless a field has a wrong type.
    """
    try:
        text = line.decode()
    except UnicodeDecodeError as error:
        raise _text_error(line, error) from error
    if not text or text.isspace():
        raise InvalidLineError("empty audit log line")
    try:
        record = _decode(text)
    except JsonError as error:
        if unescaped := _decode_unescaped(text):
            return unescaped
        raise InvalidLineError(error.reason, is_cut=error.is_cut) from error
    request_id, status = record.event.request_id, record.event.status
    is_usual = isinstance(request_id, UUID) and status in _STATUSES
    if is_usual or hash_record(record) == record.event_hash:
        return record
    if unescaped := _decode_unescaped(text):
        return unescaped
    # The line was changed. These two causes say more than a wrong hash.
    if isinstance(request_id, str) and _UUID_IN_ANY_NOTATION.fullmatch(request_id):
        raise InvalidLineError("field `request_id` is not a UUID in lower case")
    if status not in _STATUSES:
        raise InvalidLineError(f"unknown status `{status.value}`")
    return record


def usual_hash(line: bytes, sequence: int, previous_hash: str) -> str | None:
    """Return the hash of a line that has the usual notation and is valid at this position.

    None proves nothing. This is several times quicker than decoding, and fits nearly every record.
    """
    found = _USUAL_LINE.fullmatch(line)
    if found is None or int(found[1]) != sequence or found[2].decode() != previous_hash:
        return None
    if found[5]:
        # The hash covers the details in the order of their names, each name once.
        names = found[5].split(b'"')[1::4]
        if names != sorted(set(names)):
            return None
    start, end = found.span(3)
    event_hash = hashlib.sha256(line[:start] + line[end:]).hexdigest()
    return event_hash if event_hash == found[4].decode() else None


def _text_error(line: bytes, error: UnicodeDecodeError) -> InvalidLineError:
    """Distinguish a character that was cut in two from bytes that are not UTF-8."""
    is_cut = False
    if error.end == len(line) and error.reason == "unexpected end of data":
        try:
            parse_json(line[: error.start].decode())
        except JsonError as before:
            is_cut = before.is_cut
    return InvalidLineError(NOT_TEXT, is_cut=is_cut)


def checked_parts(event: AuditEvent) -> tuple[str, ...]:
    """Return `_parts` of an event that fits at every position and time. Raises as `chain_event`."""
    _check_values(event, 0)
    parts = _parts(event)
    try:
        size_bytes = len("".join(parts).encode())
    except UnicodeEncodeError as error:
        raise InvalidEventError("the event holds a lone surrogate") from error
    if size_bytes + _BETWEEN_PARTS_BYTES_MAX > LINE_BYTES_MAX:
        raise InvalidEventError(f"the event needs more than {LINE_BYTES_MAX} bytes")
    return parts


def _parts(event: AuditEvent) -> tuple[str, ...]:
    """Return the hashed text around sequence, previous hash, time, request id and latency.

    It is what `encode_json` would write, and much quicker.
    """
    details = ",".join([f"{quote(name)}:{quote(text)}" for name, text in event.details.items()])
    caller = (
        f',"connection_id":{event.connection_id},"peer":{_quote_or_null(event.peer)},'
        f'"username":{_quote_or_null(event.username)},"request_id":"'
    )
    outcome = (
        f'","opcode":{quote(event.opcode)},"status":"{_escaped(event.status.value)}",'
        f'"error_code":{_quote_or_null(event.error_code)},"latency_ms":'
    )
    end = f',"event_type":{quote(event.event_type)},"details":{{{details}}}}}'
    return (*_FIXED_PARTS, caller, outcome, end)


def _hashed_text(event: AuditEvent, sequence: int, previous_hash: str) -> str:
    start, to_hash, to_time, to_id, to_latency, end = _parts(event)
    return (
        f"{start}{sequence}{to_hash}{previous_hash}{to_time}{event.timestamp_ms}"
        f"{to_id}{_escaped(event.request_id)}{to_latency}{event.latency_ms}{end}"
    )


def _escaped(value: object) -> str:
    return value if isinstance(value, _Unescaped) else quote(format(value))[1:-1]


def _quote_or_null(text: str | None) -> str:
    return "null" if text is None else quote(text)


def _line(hashed: str, sequence: int, previous_hash: str, event_hash: str) -> bytes:
    # The event hash follows the previous one. The hashed text is the line without it.
    head = f'{{"audit_version":{_VERSION},"sequence":{sequence},"previous_hash":"{previous_hash}",'
    assert hashed.startswith(head)
    return f'{head}"event_hash":"{event_hash}",{hashed[len(head) :]}\n'.encode()


def _check_values(event: AuditEvent, sequence: int) -> None:
    """Refuse values that would become a line that cannot be decoded."""
    numbers = {
        "sequence": sequence,
        "timestamp_ms": event.timestamp_ms,
        "connection_id": event.connection_id,
        "latency_ms": event.latency_ms,
    }
    for name, number in numbers.items():
        # `bool` is a subclass of `int`, and JSON takes a float, too.
        if type(number) is not int or not 0 <= number <= U64_MAX:
            raise _invalid_field(name, number, "an unsigned number of 64 bits")
    for name in ("event_type", "opcode", "peer", "username", "error_code"):
        text = getattr(event, name)
        if not isinstance(text, str) and not (text is None and name in _NULLABLE):
            raise _invalid_field(name, text, "a string")
    for name, text in event.details.items():
        if not isinstance(name, str):
            raise _invalid_field("a name in details", name, "a string")
        if not isinstance(text, str):
            raise _invalid_field(f"details[{name!r}]", text, "a string")
    if not hasattr(event.status, "value"):
        raise _invalid_field("status", event.status, "an AuditStatus")


def _invalid_field(name: str, value: object, expected: str) -> InvalidEventError:
    return InvalidEventError(f"{name} of the event is {value!r}, which is not {expected}")


def _decode_unescaped(text: str) -> AuditRecord | None:
    """Decode a line with `_Unescaped` fields; None unless its hash confirms that reading."""
    start, _, rest = text.partition(',"request_id":"')
    request_id, _, rest = rest.partition('","opcode":')
    opcode, _, rest = rest.partition(',"status":"')
    status, _, end = rest.partition('","error_code":')
    with suppress(JsonError, InvalidLineError):
        record = _decode(
            f'{start},"request_id":"","opcode":{opcode},"status":"","error_code":{end}'
        )
        event = replace(
            record.event,
            request_id=_request_id(_Unescaped(request_id)),
            status=_status(_Unescaped(status)),
        )
        record = replace(record, event=event)
        if hash_record(record) == record.event_hash:
            return record
    return None


def _request_id(text: str) -> UUID | str:
    # `UUID` accepts more notations than the one that it writes, and the hash covers the notation.
    return UUID(text) if _UUID.fullmatch(text) else text


def _status(text: str) -> AuditStatus:
    try:
        return AuditStatus(text)
    except ValueError:
        # Only a program that has ignored this type in its events reads such a status.
        return cast("AuditStatus", _OtherStatus(text))


def _decode(text: str) -> AuditRecord:
    fields = _Fields(parse_json(text), len(text.rstrip().encode()))
    version = fields.number("audit_version")
    sequence = fields.number("sequence")
    previous_hash = fields.text("previous_hash")
    event_hash = fields.text("event_hash")
    algorithm = fields.text("hash_algorithm")
    event = AuditEvent(
        timestamp_ms=fields.number("timestamp_ms"),
        connection_id=fields.number("connection_id"),
        peer=fields.text_or_none("peer"),
        username=fields.text_or_none("username"),
        request_id=_request_id(fields.text("request_id")),
        opcode=fields.text("opcode"),
        status=_status(fields.text("status")),
        error_code=fields.text_or_none("error_code"),
        latency_ms=fields.number("latency_ms"),
        event_type=fields.text("event_type"),
        details=fields.details(),
    )
    if version != _VERSION:
        raise InvalidLineError(f"unsupported audit version {version}")
    if algorithm != _ALGORITHM:
        raise InvalidLineError(f"unsupported hash algorithm {algorithm}")
    return AuditRecord(event, sequence, previous_hash, event_hash)


class _Fields:
    """The fields of a line by name. All known ones are there, once; unknown ones are ignored."""

    __slots__ = ("_values",)

    def __init__(self, value: JsonValue, size_bytes: int) -> None:
        if not isinstance(value, JsonObject):
            raise JsonError("the line is not an object")
        self._values: dict[str, JsonValue] = {}
        for name, given in value.pairs:
            if name in self._values and name in _FIELDS:
                raise JsonError(f"duplicate field `{name}`")
            self._values[name] = given
        for name in _FIELDS:
            if name not in self._values and name not in _NULLABLE:
                raise JsonError(f"missing field `{name}` at line 1 column {size_bytes}")

    def number(self, name: str) -> int:
        value = self._values[name]
        # `bool` is a subclass of `int`.
        if type(value) is not int:
            raise JsonError(f"field `{name}` is not an unsigned number of 64 bits")
        return value

    def text(self, name: str) -> str:
        value = self._values[name]
        if not isinstance(value, str):
            raise JsonError(f"field `{name}` is not a string")
        return value

    def text_or_none(self, name: str) -> str | None:
        return None if self._values.get(name) is None else self.text(name)

    def details(self) -> dict[str, str]:
        value = self._values["details"]
        if not isinstance(value, JsonObject):
            raise JsonError("field `details` is not an object")
        details: dict[str, str] = {}
        for name, given in value.pairs:
            if not isinstance(given, str):
                raise JsonError("field `details` is not an object of strings")
            # The last of two equal names wins, as in Vaylix 0.9.
            details[name] = given
        return details
