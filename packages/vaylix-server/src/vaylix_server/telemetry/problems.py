"""Current problems: one list for HEALTH, the metrics and the log.

A component reports a lasting failure under a name of its own, each time it occurs, and resolves it
once it works again:

    problems.report("archive_failed", f"no segment can be archived: {error}")
    problems.resolve("archive_failed")

In between HEALTH is `degraded`, with names and texts as its reason. The log gets a line when a
problem begins and when it ends.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from vaylix_protocol import reasons
from vaylix_server.telemetry.event_log import trace_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_server.telemetry.metrics import Metrics


@dataclass(frozen=True, slots=True)
class _Problem:
    # As HEALTH shows it.
    reason: str
    stops_service: bool
    needs_restart: bool


class Problems:
    """What does not work now, by name. All methods run on the loop's thread."""

    def __init__(self, log: EventLog, metrics: Metrics) -> None:
        self._log = log
        self._metrics = metrics
        self._by_name: dict[str, _Problem] = {}

    def report(
        self,
        name: str,
        text: str,
        *,
        stops_service: bool = False,
        name_only: bool = False,
        needs_restart: bool = False,
    ) -> None:
        """Report a problem: `name` for programs, `text` with cause and remedy for operators.

        `stops_service` is for what makes this node useless to clients: HEALTH answers `ready`
        with false, and a load balancer turns to other nodes. `name_only` keeps the text out of
        HEALTH, for a reason that programs compare as a whole. `needs_restart` fails the liveness
        probe: it is for what a restart ends without an operator, and without losing anything.
        """
        if name not in self._by_name:
            write = self._log.error if stops_service else self._log.warning
            write("server.health", f"{name}: {text}")
        reason = name if name_only else reasons.describe(name, text)
        self._by_name[name] = _Problem(reason, stops_service, needs_restart)
        self._metrics.problems_reported += 1

    def resolve(self, name: str) -> None:
        """End a problem, if there is one of this name."""
        if self._by_name.pop(name, None) is not None:
            self._log.info("server.health", f"{name}: resolved")

    @property
    def count(self) -> int:
        """How many problems there are."""
        return len(self._by_name)

    @property
    def is_serving(self) -> bool:
        """Whether clients can use this node."""
        return not any(problem.stops_service for problem in self._by_name.values())

    @property
    def restart_reason(self) -> str | None:
        """Why only a restart helps; None if that is not so."""
        return next((each.reason for each in self._by_name.values() if each.needs_restart), None)

    @property
    def reason(self) -> str | None:
        """All problems in one line, those that stop the service first; None without any."""
        if not self._by_name:
            return None
        first = sorted(self._by_name.items(), key=lambda item: not item[1].stops_service)
        return reasons.join(problem.reason for _, problem in first)


def task_failure_reporter(problems: Problems, task: str) -> Callable[[BaseException], None]:
    """Return the `on_failure` of a background task without which the server can go on."""

    def report(error: BaseException) -> None:
        text = f"this background task has ended with {trace_of(error)}; restart the server"
        problems.report(f"task_failed_{task}", text)

    return report
