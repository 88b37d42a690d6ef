"""Latency percentiles, from the histograms of successive polls."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = ["LATENCY", "latency_ms"]

LATENCY: Final = "usage.latency_us"


def latency_ms(before: str, now: str, share: float) -> float | None:
    """Return a percentile of the commands between two values of `usage.latency_us`.

    It is interpolated within its bucket. `None` if there were no commands.
    """
    old, new = _buckets(before), _buckets(now)
    counts = {bound: count - old.get(bound, 0) for bound, count in new.items()}
    if any(count < 0 for count in counts.values()):
        # The server was restarted.
        counts = dict(new)
    left, lower = share * sum(counts.values()), 0.0
    for upper, count in counts.items():
        if count > 0 and left <= count:
            return (
                lower if upper == float("inf") else lower + (upper - lower) * left / count
            ) / 1000
        left, lower = left - count, upper
    return None


def _buckets(text: str) -> Mapping[float, int]:
    pairs = (each.partition(":") for each in text.split(","))
    try:
        return {float(bound): int(count) for bound, _, count in pairs}
    except ValueError:
        return {}
