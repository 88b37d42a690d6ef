"""Events that recur, such as the requests of a connection: what they share is encoded once."""

from __future__ import annotations

from dataclasses import replace
from hashlib import sha256
from typing import TYPE_CHECKING, Final, TypeAlias

from vaylix_audit._event import GENESIS_HASH, NIL_REQUEST, chain_event
from vaylix_audit._json import U64_MAX
from vaylix_audit.errors import InvalidEventError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_audit._event import AuditEvent

__all__ = ["EventTemplate", "Occurrence", "chain_occurrences"]

_ID_BYTES: Final = 16


class EventTemplate:
    """An event but for its time, request id and latency. Raises InvalidEventError."""

    __slots__ = ("parts",)

    def __init__(self, event: AuditEvent) -> None:
        # With the longest numbers, so that every line of it is within the bound.
        sample = replace(event, timestamp_ms=U64_MAX, latency_ms=U64_MAX, request_id=NIL_REQUEST)
        record, line = chain_event(sample, U64_MAX, GENESIS_HASH)
        rest, parts = line.decode().rstrip("\n"), []
        # No text can look like the name of a field, since quotes in it are escaped.
        for name, value in (
            ('"sequence":', U64_MAX),
            ('"previous_hash":"', f'{GENESIS_HASH}","event_hash":"{record.event_hash}'),
            ('"timestamp_ms":', U64_MAX),
            ('"request_id":"', NIL_REQUEST),
            ('"latency_ms":', U64_MAX),
        ):
            before, rest = rest.split(f"{name}{value}", 1)
            parts.append(before + name)
        # The text of a line around these values.
        self.parts = (*parts, rest)


# A template with its `timestamp_ms`, the 16 bytes of its `request_id`, and its `latency_ms`.
Occurrence: TypeAlias = tuple[EventTemplate, int, bytes, int]


def chain_occurrences(
    occurrences: Iterable[Occurrence], sequence: int, event_hash: str
) -> tuple[bytes, int, str]:
    """Return the lines that follow a record, and sequence and hash of the last one."""
    lines = []
    for template, timestamp_ms, request_id, latency_ms in occurrences:
        if not (
            type(timestamp_ms) is type(latency_ms) is int
            and 0 <= timestamp_ms | latency_ms <= U64_MAX
            and len(request_id) == _ID_BYTES
        ):
            raise InvalidEventError("an occurrence needs numbers of 64 bits and an id of 16 bytes")
        sequence += 1
        start, to_hash, to_time, to_id, to_latency, end = template.parts
        digits = request_id.hex()
        head = f"{start}{sequence}{to_hash}{event_hash}"
        tail = (
            f"{to_time}{timestamp_ms}{to_id}{digits[:8]}-{digits[8:12]}-{digits[12:16]}-"
            f"{digits[16:20]}-{digits[20:]}{to_latency}{latency_ms}{end}"
        )
        event_hash = sha256((head + tail).encode()).hexdigest()
        lines.append(f'{head}","event_hash":"{event_hash}{tail}\n')
    return "".join(lines).encode(), sequence, event_hash
