"""The counters of a run in progress."""

from __future__ import annotations

import time

from vaylix_bench.latencies import Latencies
from vaylix_bench.report import ERROR_SAMPLES_MAX


class Tally:
    """What all connections of a run have counted."""

    def __init__(self) -> None:
        self.started_at: float | None = None
        self.completed = 0
        self.failed = 0
        self.latencies = Latencies()
        self.errors: list[str] = []

    def start(self) -> float:
        """Note that the load begins now, and return the time by `time.perf_counter`."""
        self.started_at = time.perf_counter()
        return self.started_at

    def note_error(self, message: str) -> None:
        """Keep a message if it is new, up to the sample limit."""
        if len(self.errors) < ERROR_SAMPLES_MAX and message not in self.errors:
            self.errors.append(message)
