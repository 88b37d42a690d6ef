"""Where the parts of a node report: the server log, the audit log and HEALTH."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

    from vaylix_server.audit.trail import AuditTrail
    from vaylix_server.telemetry.event_log import EventLog
    from vaylix_server.telemetry.problems import Problems


COMPONENT: Final = "server.cluster"


class Events:
    """Writes the events of a node. `trail` is None without an audit log."""

    def __init__(self, log: EventLog, trail: AuditTrail | None, problems: Problems) -> None:
        self._problems = problems
        self._log = log
        self._trail = trail

    def inform(self, line: str) -> None:
        """Log a line."""
        self._log.info(COMPONENT, line)

    def warn(self, line: str) -> None:
        """Log a warning."""
        self._log.warning(COMPONENT, line)

    def warn_of_caller(self, host: str, line: str) -> None:
        """Log a warning that anyone can cause, at a bounded rate."""
        self._log.client_warning(COMPONENT, None, host, line)

    def audit_refusal(
        self, event_type: str, host: str, code: str, details: Mapping[str, str]
    ) -> None:
        """Do as `audit`, or only count the event beyond the limits of `AuditTrail.sample`."""
        if self._trail and self._trail.sample(None, host, event_type, code, is_access=True):
            self.audit(event_type, details)

    def audit(self, event_type: str, details: Mapping[str, str]) -> None:
        """Add an event to the audit log, if there is one."""
        if self._trail is not None:
            self._trail.runtime(event_type, details)

    def report(self, name: str, text: str, *, stops_service: bool = False) -> None:
        """Report a problem; see `Problems.report`."""
        self._problems.report(name, text, stops_service=stops_service)

    def resolve(self, name: str) -> None:
        """End the problem of this name, if there is one."""
        self._problems.resolve(name)
