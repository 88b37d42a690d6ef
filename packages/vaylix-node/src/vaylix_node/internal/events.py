"""Where the parts of a node report to an operator."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping


class Events(Protocol):
    """Gets log lines, audit events and lasting problems. Called on the loop's thread."""

    def inform(self, line: str) -> None:
        """Log a line."""

    def warn(self, line: str) -> None:
        """Log a warning."""

    def audit(self, event_type: str, details: Mapping[str, str]) -> None:
        """Record an event that matters for security."""

    def report(self, name: str, text: str, *, stops_service: bool = False) -> None:
        """Report a problem; this is repeated while the problem lasts."""

    def resolve(self, name: str) -> None:
        """End the problem of this name, if there is one."""
