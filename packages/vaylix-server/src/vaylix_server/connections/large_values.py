"""Answers GETs of large values over VTP2 without copying them: the kernel reads the table's memory.

Two copies are a fifth of the cost of such a GET. To look for large values first costs a lookup, so
it is tried only behind a large reply of the same connection.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_server import vtp2
from vaylix_server.connections.flow_control import OUT_BYTES_MAX

if TYPE_CHECKING:
    from vaylix_server.connections.replies import ReplyQueue
    from vaylix_server.write.run_cursor import RunCursor
    from vaylix_storage import Keyspace
    from vaylix_storage.encoded import Span


LARGE_BYTES: Final = 16 * 1024


def answer_large_gets(
    keyspace: Keyspace, replies: ReplyQueue, source: RunCursor, first: int, span: Span, now_ms: int
) -> bool:
    """Answer such GETs if the span begins with any, and let it shrink to them."""
    native = vtp2.native_source(source.source)
    if native is None:
        return False
    try:
        bytes_max = native.plain_value_bytes_max
        values = span.pin_values(keyspace, now_ms, LARGE_BYTES, bytes_max, OUT_BYTES_MAX)
        parts = native.frame_values(first, values)
    except MemoryError:
        return False
    replies.put_parts(parts)
    return bool(parts)
