"""Bounded time series for the graphs."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from vaylix_tui.facts.cluster import ClusterFacts


SAMPLES_MAX: Final = 600


class History:
    """The samples of the graphs. `None` is a sample without a reply."""

    def __init__(self) -> None:
        self.requests: deque[float | None] = deque(maxlen=SAMPLES_MAX)
        self.behind: deque[float | None] = deque(maxlen=SAMPLES_MAX)
        self.errors: deque[float | None] = deque(maxlen=SAMPLES_MAX)
        self.p99_ms: deque[float | None] = deque(maxlen=SAMPLES_MAX)
        self.outages: deque[bool] = deque(maxlen=SAMPLES_MAX)

    def add(self, cluster: ClusterFacts) -> None:
        """Take a sample."""
        # Without the figures of the leader, those of the others would pass for an idle cluster.
        leader = cluster.find(cluster.leader_name)
        nodes = cluster.answering if leader is None or leader.answers else ()
        self.requests.append(_total([node.requests_per_second for node in nodes]))
        self.errors.append(_total([node.errors_per_second for node in nodes]))
        self.p99_ms.append(_highest([node.p99_ms for node in nodes]))
        self.behind.append(_highest([cluster.lag(node) for node in nodes]))
        self.outages.append(cluster.is_down)


def _highest(values: list[float | None] | list[int | None]) -> float | None:
    return max((value for value in values if value is not None), default=None)


def _total(values: list[float | None] | list[int | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) if known else None
