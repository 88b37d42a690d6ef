"""Rates and latency percentiles of a node, from the counters of successive polls.

Two samples are compared only if one server process gave both. Anything else would show the whole
count of a restarted server, or of another one at the same address, as the traffic of one interval.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from vaylix_tui.facts.node import as_number

if TYPE_CHECKING:
    from collections.abc import Mapping


_REQUESTS: Final = "vaylix.server.request.count"
_SLOW: Final = "vaylix.server.command.slow.count"
_ERRORS: Final = "usage.error_replies"
_LATENCY: Final = "usage.latency_us"
_UPTIME: Final = "usage.uptime_seconds"
_NODE: Final = "replication.node_id"
# Percentiles cover the commands since the oldest of so many samples.
_SAMPLES_MAX: Final = 6
# The uptime has whole seconds, and a reply may be two seconds old when it arrives.
_UPTIME_SLACK_SECONDS: Final = 3.0


@dataclass(frozen=True, slots=True)
class _Sample:
    at: float
    fields: Mapping[str, str]
    own_requests: int

    def growth(self, before: _Sample, name: str) -> int | None:
        old, new = as_number(before.fields.get(name)), as_number(self.fields.get(name))
        return None if old is None or new is None else new - old

    def continues(self, before: _Sample) -> bool:
        """Whether the same process gave both samples, as far as they tell."""
        counters = (_REQUESTS, _ERRORS, _SLOW, _UPTIME)
        return (
            self.fields.get(_NODE) == before.fields.get(_NODE)
            and all((self.growth(before, name) or 0) >= 0 for name in counters)
            and (self.growth(before, _UPTIME) or 0) <= self.at - before.at + _UPTIME_SLACK_SECONDS
        )


class Traffic:
    """The latest samples of one server process. Each figure is `None` until there are two."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=_SAMPLES_MAX)

    def clear(self) -> None:
        """Forget the samples, after a pause in the polls."""
        self._samples.clear()

    def add(self, at: float, fields: Mapping[str, str], own_requests: int, pace: float) -> None:
        """Add the fields of METRICS and INFO, which are polled every `pace` seconds.

        `own_requests` is the number of requests that the polls have sent so far.
        """
        sample = _Sample(at, fields, own_requests)
        if self._samples and not sample.continues(self._samples[-1]):
            self.clear()
        # A poll right after another one, as after an action, would give a spike.
        if not self._samples or at - self._samples[-1].at >= pace / 2:
            self._samples.append(sample)

    @property
    def requests_per_second(self) -> float | None:
        """The rate of data commands; that of all requests if the server does not tell them apart.

        Status requests are no traffic: clients send most of them while they search for a leader.
        """
        if len(self._samples) < 2:
            return None
        before, now = self._samples[-2], self._samples[-1]
        if _LATENCY in before.fields and _LATENCY in now.fields:
            return self._rate(sum(_counts(before.fields[_LATENCY], now.fields[_LATENCY]).values()))
        count = now.growth(before, _REQUESTS)
        return None if count is None else self._rate(count - now.own_requests + before.own_requests)

    @property
    def errors_per_second(self) -> float | None:
        """The rate of error replies."""
        count = self._growth(_ERRORS)
        return None if count is None else self._rate(count)

    def percentile_ms(self, share: float) -> float | None:
        """Return a percentile of the latency of data commands, over all samples."""
        texts = [sample.fields.get(_LATENCY, "") for sample in self._samples]
        return latency_ms(texts[0], texts[-1], share) if texts else None

    def _growth(self, name: str) -> int | None:
        return self._samples[-1].growth(self._samples[-2], name) if len(self._samples) > 1 else None

    def _rate(self, count: int) -> float:
        return max(0, count) / (self._samples[-1].at - self._samples[-2].at)


def latency_ms(before: str, now: str, share: float) -> float | None:
    """Return a percentile of the commands between two values of `usage.latency_us`.

    It is interpolated within its bucket. `None` if there were no commands.
    """
    counts = _counts(before, now)
    left, lower = share * sum(counts.values()), 0.0
    for upper, count in counts.items():
        if count > 0 and left <= count:
            return (
                lower if upper == float("inf") else lower + (upper - lower) * left / count
            ) / 1000
        left, lower = left - count, upper
    return None


def _counts(before: str, now: str) -> Mapping[float, int]:
    old = _buckets(before)
    return {bound: count - old.get(bound, 0) for bound, count in _buckets(now).items()}


def _buckets(text: str) -> Mapping[float, int]:
    pairs = (each.partition(":") for each in text.split(","))
    try:
        return {float(bound): int(count) for bound, _, count in pairs}
    except ValueError:
        return {}
