"""Distributions for `/metrics`: how long requests, syncs and event loop iterations take.

They are kept only where `--http-bind` shows them, or while INFO is polled. Requests that are
answered together are counted together, so a run of thousands costs one observation.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

# Not of a fixed length: mypyc takes such a constant of floats for one that was never set.
_SECONDS: Final[tuple[float, ...]] = (
    *(0.00005, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1),
    *(0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
)
_COMMANDS: Final[tuple[float, ...]] = (*(2.0**power for power in range(11)), 4096.0)
# A plugin chooses the names of its commands; further ones share a histogram.
NAMES_MAX: Final = 256


class Histogram:
    """Counts values in buckets with the given upper bounds."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        # One more, for what is above the last bound.
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float, count: int = 1) -> None:
        """Count a value that was seen `count` times."""
        self.counts[bisect_left(self.bounds, value)] += count
        self.total += value * count


_PLAIN_NAMES: Final = {
    "ExecEach": "Exec",
    "ExpireIf": "Expire",
    "MapSet": "HSet",
    "MapDel": "HDel",
    "MapAdd": "HIncrBy",
    "MapGet": "HGet",
    "MapLen": "HLen",
}


def command_name(kind: type[object]) -> str:
    """Return the name of a type of command; for a variant, that of the plain command."""
    return _PLAIN_NAMES.get(kind.__name__, kind.__name__)


class Histograms:
    """The distributions of a server."""

    __slots__ = ("_by_kind", "batch_commands", "loop_delays", "requests", "syncs")

    def __init__(self) -> None:
        # By the name of the command, which several types share: a request, its run, its log entry.
        self.requests: dict[str, Histogram] = {}
        self._by_kind: dict[type[object], Histogram] = {}
        self.syncs = Histogram(_SECONDS)
        self.loop_delays = Histogram(_SECONDS)
        self.batch_commands = Histogram(_COMMANDS)

    def note_requests(self, kind: type[object], seconds: float, count: int) -> None:
        """Count requests of one type that were answered together."""
        histogram = self._by_kind.get(kind)
        if histogram is None:
            histogram = self._by_kind[kind] = self.of_command(command_name(kind))
        histogram.observe(seconds, count)

    def of_command(self, name: str) -> Histogram:
        """Return the histogram for the requests of this name, in any case."""
        name = name.lower()
        if name not in self.requests and len(self.requests) >= NAMES_MAX:
            name = "other"
        if name not in self.requests:
            self.requests[name] = Histogram(_SECONDS)
        return self.requests[name]
