"""Events that recur, such as the requests of a connection: what they share is encoded once."""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final, TypeAlias

from vaylix_audit._event import checked_parts
from vaylix_audit._json import U64_MAX
from vaylix_audit.errors import InvalidEventError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from vaylix_audit._event import AuditEvent


_ID_BYTES: Final = 16


class EventTemplate:
    """An event that is encoded once, to be recorded many times.

    Each `Occurrence` adds its own time, request id and latency. Those three fields of `event` are
    not recorded. Raises InvalidEventError if `event` cannot be encoded.
    """

    __slots__ = ("parts",)

    def __init__(self, event: AuditEvent) -> None:
        # The text of a line around what changes from one occurrence to the next.
        self.parts = checked_parts(event)


# One event to record, as `(template, timestamp_ms, request_id, latency_ms)`. The request id is the
# 16 bytes of a UUID.
Occurrence: TypeAlias = tuple[EventTemplate, int, bytes, int]


def chain_occurrences(
    occurrences: Iterable[Occurrence], sequence: int, event_hash: str
) -> tuple[bytes, int, str]:
    """Encode occurrences as lines of the audit log, to be appended to it.

    `sequence` and `event_hash` are the number and hash of the log's last record so far. Return the
    joined lines, and the number and hash of the last new record.
    """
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
