"""MAINTENANCE ON, OFF and STATUS."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import Reply, Request
from vaylix_server.commands.actions import Action, Start
from vaylix_server.commands.spec import (
    Records,
    unlogged,
)

if TYPE_CHECKING:
    from vaylix_server.commands.caller import Caller

__all__ = ["COMMANDS"]


def _on(caller: Caller, request: Request) -> Action:
    """Refuse writes, and answer once all earlier ones are settled."""
    services = caller.services
    reason = request.command.reason if isinstance(request.command, vtp.MaintenanceOnFor) else ""

    async def begin() -> Reply:
        problem = await services.maintenance.begin(reason)
        if problem is not None:
            return problem
        why = f": {reason}" if reason else ""
        services.log.warning("server.maintenance", f"{caller.actor} turned maintenance on{why}")
        await services.tasks.wait_for_writes()
        return vtp.Ok()

    return Start(lambda answer: services.tasks.start(begin(), answer))


def _off(caller: Caller, _request: Request) -> Action:
    services = caller.services

    async def end() -> Reply:
        problem = await services.maintenance.end()
        if problem is not None:
            return problem
        services.log.info("server.maintenance", f"{caller.actor} turned maintenance off")
        return vtp.Ok()

    return Start(lambda answer: services.tasks.start(end(), answer))


def _status(caller: Caller, _request: Request) -> Action:
    maintenance = caller.services.maintenance
    path = "none" if maintenance.path is None else str(maintenance.path)
    pairs = [(b"enabled", b"true" if maintenance.is_on else b"false"), (b"path", path.encode())]
    if maintenance.reason:
        pairs.append((b"reason", maintenance.reason.encode()))
    return vtp.Entries(tuple(pairs))


COMMANDS: Final[Records] = {
    vtp.MaintenanceOn: unlogged(_on, in_maintenance=False),
    vtp.MaintenanceOnFor: unlogged(_on, names=["reason"], in_maintenance=False),
    vtp.MaintenanceOff: unlogged(_off, in_maintenance=True),
    vtp.MaintenanceStatus: unlogged(_status, in_maintenance=True),
}
