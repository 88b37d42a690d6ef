"""Conformance checks for authors of audit sinks.

Each check takes a new sink, and a function that returns the records which its receiver has, without
newlines. It raises AssertionError naming the violated rule.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_audit import GENESIS_HASH, AuditEvent, EventTemplate, chain_occurrences

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.interfaces import AuditSink


_LOG_ID: Final = "0123456789abcdef"


def _records(count: int) -> list[bytes]:
    event = EventTemplate(AuditEvent(event_type="auth", timestamp_ms=0, username='zoë "%s"\n\x7f'))
    occurrences = [(event, 1_700_000_000_000, bytes(16), 0)] * count
    return chain_occurrences(occurrences, 0, GENESIS_HASH)[0].splitlines()


def check_confirmed_records_have_arrived(
    sink: AuditSink, received: Callable[[], list[bytes]]
) -> None:
    """Send small and large batches, before and after a confirmation."""
    lines = _records(600)
    for start, end in ((0, 2), (2, 600)):
        sink.send(lines[start : start + 1], _LOG_ID)
        sink.send(lines[start + 1 : end], _LOG_ID)
        sink.confirm()
        assert {*map(bytes.rstrip, received())} == {*lines[:end]}, "records are missing or changed"
    sink.close()


def check_sends_again_after_close(sink: AuditSink, received: Callable[[], list[bytes]]) -> None:
    """Close a sink that is unused, or has unconfirmed records, as the server does after errors."""
    lines = _records(3)
    for count in (1, 3):
        sink.close()
        sink.send(lines[:count], _LOG_ID)
    sink.confirm()
    assert {*map(bytes.rstrip, received())} == {*lines}, "records sent after close are missing"
    sink.close()


AUDIT_SINK_CHECKS: Final = (check_confirmed_records_have_arrived, check_sends_again_after_close)
