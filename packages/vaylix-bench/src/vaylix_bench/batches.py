"""The pipelines of a run, as bytes."""

from __future__ import annotations

import random
from itertools import cycle, islice, repeat
from typing import TYPE_CHECKING, Final

from vaylix_bench.plan import Plan, Workload
from vaylix_bench.wires import Operation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from vaylix_bench.wires import Wire


_SEED: Final = 0x5EED
_GET_SHARE: Final = 0.7
# Requests are encoded before a run and then reused, if one for each key fits into these limits.
_ENCODED_OPERATIONS_MIN: Final = 32_768
_ENCODED_OPERATIONS_MAX: Final = 262_144
_ENCODED_BYTES_MAX: Final = 64 * 1024 * 1024


def batches(plan: Plan, wire: Wire) -> Iterator[bytes]:
    """Return endless pipelines of random operations, over the whole keyspace and no other key."""
    draw = random.Random(_SEED)  # noqa: S311 - a workload that can be repeated
    value = b"v" * plan.value_size
    keyspace = 1 if plan.workload is Workload.PING else plan.keyspace

    def operation(number: int) -> Operation:
        if plan.workload is Workload.PING:
            return Operation()
        is_get = plan.workload is Workload.GET or (
            plan.workload is Workload.MIXED and draw.random() < _GET_SHARE
        )
        return Operation(b"bench-%06d" % number, None if is_get else value)

    def encoded(numbers: Iterator[int]) -> Iterator[bytes]:
        while True:
            yield wire.encode([operation(each) for each in islice(numbers, plan.pipeline_depth)])

    fitting = min(_ENCODED_OPERATIONS_MAX, max(1, _ENCODED_BYTES_MAX // (plan.value_size + 1)))
    if keyspace > fitting:
        return encoded(map(draw.randrange, repeat(keyspace)))
    count = max(keyspace, min(_ENCODED_OPERATIONS_MIN, fitting)) + plan.pipeline_depth - 1
    numbers = [number % keyspace for number in range(count - count % plan.pipeline_depth)]
    draw.shuffle(numbers)
    return cycle(list(islice(encoded(iter(numbers)), count // plan.pipeline_depth)))
