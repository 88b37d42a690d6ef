"""Latencies in bounded memory, with three significant digits."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from itertools import accumulate
from typing import Final, NamedTuple

_DIGITS: Final = 1000


class Summary(NamedTuple):
    """Latencies in microseconds."""

    min: int
    p50: int
    p95: int
    p99: int
    max: int
    mean: float


class Latencies:
    """Counts latencies. A value of four digits or more is rounded down to three."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()

    def add(self, seconds: float, count: int = 1) -> None:
        """Count a latency that `count` operations had; none is below a microsecond."""
        value = max(1, int(seconds * 1_000_000))
        step = 1
        while value >= _DIGITS * step:
            step *= 10
        self._counts[value // step * step] += count

    def summary(self) -> Summary:
        """Return the percentiles; all 0 without any latency."""
        total = self._counts.total()
        if not total:
            return Summary(0, 0, 0, 0, 0, 0.0)
        values = sorted(self._counts)
        sum_us = sum(value * count for value, count in self._counts.items())
        ranks = list(accumulate(self._counts[value] for value in values))
        p50, p95, p99 = (values[bisect_left(ranks, share * total)] for share in (0.5, 0.95, 0.99))
        return Summary(values[0], p50, p95, p99, values[-1], sum_us / total)
