"""Logs what is not about keys: a change of users, roles or cluster maintenance."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorReply
from vaylix_server.write.run import FutureOwner, Run

if TYPE_CHECKING:
    from vaylix_server.access import UserCommand
    from vaylix_server.state.maintenance import SetMaintenance
    from vaylix_server.write.paths import ConnectionPath


# Such an entry of the log, without its names.
_CHANGE_BYTES: Final = 256


async def submit_change(
    path: ConnectionPath, change: UserCommand | SetMaintenance, payload_bytes: int
) -> ErrorReply | None:
    """Log and apply what a request of that size asks for; return the error, if it has one."""
    owner = FutureOwner()
    run = Run(owner, change.principal)
    run.change = change
    run.payload_bytes = payload_bytes + _CHANGE_BYTES
    path.submit(run)
    outcome = await owner.outcome
    if isinstance(outcome, ErrorReply):
        return outcome
    (result,) = outcome
    return result if isinstance(result, ErrorReply) else None
