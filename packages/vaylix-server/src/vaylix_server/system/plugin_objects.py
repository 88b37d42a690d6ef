"""Checks at startup that an object from a plugin has the members of its interface.

The start is refused only for a member without which no server can start, serve and stop. A plugin
that lacks another one works until that member is needed, so it gets a warning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode
from vaylix_server.errors import StartupError

if TYPE_CHECKING:
    from collections.abc import Collection

    from vaylix_server.telemetry.event_log import EventLog

__all__ = ["check_members"]

_REMEDY: Final = "add that to the plugin as docs/plugins.md describes, or choose another plugin"


def check_members(
    found: object, interface: type, choice: str, essential: Collection[str], log: EventLog | None
) -> None:
    """Raise `StartupError` if `found` lacks an essential member, and warn if it lacks another.

    `choice` is the flag and the name that select the plugin.
    """
    missing = [
        name
        for name in vars(interface)
        # The class is asked first, so that no property is evaluated.
        if not (name.startswith("_") or hasattr(type(found), name) or hasattr(found, name))
    ]
    kind = interface.__name__
    cause = f"{choice}: its {kind} ({type(found).__name__}) lacks {', '.join(missing)}"
    if any(name in essential for name in missing):
        code = ErrorCode.INVALID_ARGUMENTS
        raise StartupError(code.code, code.title, cause, _REMEDY)
    if missing and log is not None:
        log.warning("server.startup", f"{cause}, so operations that need that will fail; {_REMEDY}")
