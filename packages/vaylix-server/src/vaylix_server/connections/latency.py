"""Measures the requests of one connection, for the histograms and as slow commands.

The time of all requests that are answered together counts for each of them.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from vaylix_node.internal.system.system_time import wall_ms
from vaylix_server.commands.audited import name_of
from vaylix_server.connections.slow_key import first_key
from vaylix_server.status.slow_log import SlowCommand

if TYPE_CHECKING:
    from vaylix_server.commands.audited import RequestAudit
    from vaylix_server.commands.caller import Caller
    from vaylix_server.write.run import Run


# Not the time of the loop, which does not advance during a callback. Compiled code need not look up
# a name that is final.
_monotonic: Final = time.monotonic


class Latency:
    """Times are those of `time.monotonic`. A `subject` is an argument of `first_key`."""

    def __init__(self, caller: Caller, audit: RequestAudit | None) -> None:
        services = caller.services
        self._caller = caller
        self._metrics = services.metrics
        self._slow_log = services.slow_log
        self._audit = audit
        # The type or the name of the last request that may have been answered at once.
        self.kind: type[object] | str | None = None
        # Its subject. The session drops that after each turn, since it can be large.
        self.subject: object = None
        # How many requests were submitted or started, and so are measured when they end.
        self.deferred_count = 0

    def answered_count(self) -> int:
        """Return a number that grows by each request that is answered at once."""
        return self._metrics.requests - self._metrics.plugin_requests - self.deferred_count

    def note_all(
        self, kind: type | str | None, started: float, count: int, subject: object
    ) -> None:
        """Record requests that were answered together, under one type or name."""
        histograms = self._metrics.histograms
        if kind is None or (histograms is None and not self._slow_log.threshold_seconds):
            return
        seconds = _monotonic() - started
        if histograms is not None:
            if isinstance(kind, str):
                histograms.of_command(kind).observe(seconds, count)
            else:
                histograms.note_requests(kind, seconds, count)
        if 0 < self._slow_log.threshold_seconds <= seconds:
            self._note_slow(kind, seconds, count, subject)

    def note_settled(self, run: Run) -> None:
        """Record the commands of a run."""
        histograms = self._metrics.histograms
        if histograms is None and not self._slow_log.threshold_seconds:
            return
        if run.cursor is not None and run.cursor.name is not None:
            self.note_all(run.cursor.name, run.started, run.count, run)
            return
        seconds = _monotonic() - run.started
        if histograms is not None:
            for kind, count in run.kinds().items():
                histograms.note_requests(kind, seconds, count)
        if 0 < self._slow_log.threshold_seconds <= seconds:
            self._note_slow(run.last_kind, seconds, sum(run.kinds().values()), run)

    def note_named(self, started: float, names: list[str], subject: object) -> None:
        """Record commands that the plugin of a wire protocol has answered together."""
        histograms, seconds = self._metrics.histograms, _monotonic() - started
        if histograms is not None:
            # A `Counter` takes two microseconds to create, and most calls have one name.
            counts: dict[str, int] = {}
            for name in names:
                counts[name] = counts.get(name, 0) + 1
            for name, count in counts.items():
                histograms.of_command(name).observe(seconds, count)
        if 0 < self._slow_log.threshold_seconds <= seconds:
            self._note_slow(names[-1], seconds, len(names), subject)

    def _note_slow(self, kind: type | str, seconds: float, count: int, subject: object) -> None:
        self._metrics.slow_commands += count
        caller, name = self._caller, kind if isinstance(kind, str) else name_of(kind)
        user, port, key = caller.login.username or "", caller.port_name, first_key(subject)
        self._slow_log.add(
            SlowCommand(user, caller.peer, port, caller.name, wall_ms(), seconds, name, count, key)
        )
        if self._audit is not None:
            self._audit.slow(name, seconds, count)
