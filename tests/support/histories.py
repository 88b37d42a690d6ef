"""Checks what clients of real processes have seen.

An operation has `key`, `begin`, `end` (None without an answer) and `written`, a unique number. A
read has None there, and the number that it has seen in `read`.
"""

from __future__ import annotations

import time
from types import SimpleNamespace

import vaylix_protocol as vtp
from vaylix_protocol import Value
from vaylix_replication.testing.simulation.linearizability import Interval, is_linearizable


def read(operation: SimpleNamespace, reply: vtp.Reply) -> SimpleNamespace:
    operation.read = int(reply.data) if isinstance(reply, Value) else 0
    operation.end = time.monotonic()
    return operation


def check(operations: list[SimpleNamespace]) -> None:
    """Check that each key has an order of all operations that explains every answer."""
    for key in {operation.key for operation in operations}:
        mine = [operation for operation in operations if operation.key == key]
        seen: dict[int, float] = {}
        for operation in mine:
            if operation.written is None:
                first = seen.get(operation.read, operation.end)
                seen[operation.read] = min(first, operation.end)
        intervals = []
        for operation in mine:
            # A write without an answer has happened if it was read, and before that.
            end = operation.end or seen.get(operation.written)
            if end is not None:
                intervals.append(interval_of(operation, end))
        assert is_linearizable(intervals), f"the history of {key!r} has no order"


def interval_of(operation: SimpleNamespace, end: float) -> Interval:
    begin, end_us = int(operation.begin * 1e6), int(end * 1e6)
    if operation.written is not None:
        value = operation.written
        return Interval(begin, end_us, lambda _: value, end_us)
    return Interval(begin, end_us, lambda state: state if state == operation.read else None, end_us)
