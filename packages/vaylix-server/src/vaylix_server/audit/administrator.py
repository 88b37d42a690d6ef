"""Reports a start or reload at which the administrator lacked the configured credentials."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vaylix_server.audit.trail import AuditTrail
    from vaylix_server.settings import Settings
    from vaylix_server.telemetry.event_log import EventLog


class PasswordOutcome(StrEnum):
    """Which credentials have won; the value is the `result` of the audit record."""

    # The configured ones, which have changed.
    REPLACED = "replaced"
    # The stored ones.
    KEPT = "kept"


def report_password(
    settings: Settings, log: EventLog, trail: AuditTrail | None, result: PasswordOutcome
) -> None:
    """Write the log line and the audit record."""
    if result is PasswordOutcome.REPLACED:
        log.info("server.startup", f"the administrator {settings.user} has the configured password")
    else:
        (log.info if settings.uses_default_credentials else log.warning)(
            "server.security",
            "the administrator keeps the password that was set earlier, not the configured one; "
            "put that password into --password-file, or a new one to replace it",
        )
    if trail is not None:
        trail.runtime("administrator_password", {"username": settings.user, "result": result.value})
