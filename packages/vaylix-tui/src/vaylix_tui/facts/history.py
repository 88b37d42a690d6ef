"""Bounded time series for the graphs."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_tui.facts.cluster import ClusterFacts

__all__ = ["SAMPLES_MAX", "History", "increase"]

SAMPLES_MAX: Final = 600


def increase(before: int | None, now: int | None) -> int | None:
    """Return by how much a counter grew; a smaller one belongs to a server that was restarted."""
    if before is None or now is None:
        return None
    return now - before if now >= before else now


class History:
    """The samples of the graphs. `None` is a sample without a reply."""

    def __init__(self) -> None:
        self.requests: deque[float | None] = deque(maxlen=SAMPLES_MAX)
        self.behind: deque[float | None] = deque(maxlen=SAMPLES_MAX)
        self.slow: deque[float | None] = deque(maxlen=SAMPLES_MAX)
        self.errors: deque[float | None] = deque(maxlen=SAMPLES_MAX)
        self.p99_ms: deque[float | None] = deque(maxlen=SAMPLES_MAX)

    def add(self, cluster: ClusterFacts) -> None:
        """Take a sample."""
        rates = [node.requests_per_second for node in cluster.answering]
        slow = [node.slow_commands for node in cluster.answering]
        lags = [cluster.lag(node) for node in cluster.answering]
        self.requests.append(_total(rates))
        self.slow.append(_total(slow))
        self.behind.append(_highest(lags))
        self.errors.append(_total([node.errors_per_second for node in cluster.answering]))
        self.p99_ms.append(_highest([node.p99_ms for node in cluster.answering]))


def _highest(values: list[float | None] | list[int | None]) -> float | None:
    return max((value for value in values if value is not None), default=None)


def _total(values: list[float | None] | list[int | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) if known else None
