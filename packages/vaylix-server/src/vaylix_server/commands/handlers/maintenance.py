"""What an operator changes in a running server: maintenance, of one node or all, and settings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply, Reply, Request
from vaylix_server.commands.actions import Action, Start
from vaylix_server.commands.handlers.engine import submit_shared
from vaylix_server.commands.spec import Handler, Records, unlogged
from vaylix_server.errors import ServerError
from vaylix_server.state.maintenance import MAINTENANCE_VERSION, SetMaintenance
from vaylix_server.write.changes import submit_change

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from vaylix_server.commands.caller import Caller


_COMPONENT: Final = "server.maintenance"
_NOT_SHARED: Final = ErrorCode.UNSUPPORTED_COMMAND.reply(
    "not with --data-engine: servers that share a database do not share a log; send "
    "MAINTENANCE ON to each of them, or start them with --share-users",
)


def _as_task(work: Callable[[Caller, Request], Coroutine[None, None, Reply]]) -> Handler:
    return lambda caller, request: Start(
        lambda answer: caller.services.tasks.start(work(caller, request), answer)
    )


@_as_task
async def _on(caller: Caller, request: Request) -> Reply:
    """Refuse writes, and answer once all earlier ones are settled."""
    reason = request.command.reason if isinstance(request.command, vtp.MaintenanceOnFor) else ""
    if (problem := await caller.services.maintenance.begin(reason)) is not None:
        return problem
    _log_on(caller, "maintenance", reason)
    await caller.services.tasks.wait_for_writes()
    return vtp.Ok()


@_as_task
async def _off(caller: Caller, _request: Request) -> Reply:
    if (problem := await caller.services.maintenance.end()) is not None:
        return problem
    caller.services.log.info(_COMPONENT, f"{caller.login.actor} turned maintenance off")
    return vtp.Ok()


def _log_on(caller: Caller, mode: str, reason: str) -> None:
    why = f": {reason}" if reason else ""
    caller.services.log.warning(_COMPONENT, f"{caller.login.actor} turned {mode} on{why}")


def _status(caller: Caller, _request: Request) -> Action:
    maintenance = caller.services.maintenance
    scope, node, cluster = maintenance.scope, maintenance.node_reason, maintenance.cluster_reason
    pairs = {
        "enabled": "true" if scope else "false",
        "path": "none" if maintenance.path is None else str(maintenance.path),
        "reason": cluster if node is None else node,
        "scope": scope,
        "cluster_reason": None if node is None else cluster,
    }
    return vtp.Entries(
        tuple((name.encode(), text.encode()) for name, text in pairs.items() if text)
    )


@_as_task
async def _cluster_on(caller: Caller, request: Request) -> Reply:
    """Log cluster maintenance behind all earlier writes; a repetition replaces the reason."""
    services, command = caller.services, request.command
    assert isinstance(command, vtp.ClusterMaintenanceOn)
    change = SetMaintenance(caller.login.principal, enabled=True, reason=command.reason)
    if services.engine is not None and not await services.engine.detect_sharing():
        return _NOT_SHARED
    if (refusal := services.write_path.refusal()) is not None:
        return refusal
    with services.maintenance.announcing(change.reason):
        # A restore has many entries, and must not be cut off in the middle.
        await services.tasks.wait_for_writes()
        problem = await _submit(caller, change, request)
    if problem is not None:
        return problem
    _log_on(caller, "cluster maintenance", change.reason)
    return vtp.Ok()


@_as_task
async def _cluster_off(caller: Caller, request: Request) -> Reply:
    change = SetMaintenance(caller.login.principal, enabled=False, reason="")
    if (problem := await _submit(caller, change, request)) is not None:
        return problem
    caller.services.log.info(_COMPONENT, f"{caller.login.actor} turned cluster maintenance off")
    return vtp.Ok()


async def _submit(caller: Caller, change: SetMaintenance, request: Request) -> ErrorReply | None:
    engine = caller.services.engine
    if engine is None or not await engine.detect_sharing():
        return await submit_change(caller.services.write_path, change, request.payload_bytes)
    return await submit_shared(caller, engine, change)


def _reload_settings(caller: Caller, _request: Request) -> Action:
    services, reload = caller.services, caller.services.reload
    if reload is None:
        why = "this server is embedded in a program, or is still starting, so it reads no file"
        return vtp.ErrorCode.UNSUPPORTED_COMMAND.reply(why)

    async def run() -> vtp.Reply:
        try:
            entries = await reload(caller.login.actor)
        except ServerError as error:
            why = f"no setting has changed: {vtp.without_credentials(str(error))}"
            return vtp.ErrorCode.INVALID_ARGUMENTS.reply(why)
        return vtp.Entries(tuple((name.encode(), text.encode()) for name, text in entries.items()))

    return Start(lambda answer: services.tasks.start(run(), answer))


COMMANDS: Final[Records] = {
    vtp.ReloadSettings: unlogged(_reload_settings, in_maintenance=True),
    vtp.MaintenanceOn: unlogged(_on, in_maintenance=False),
    vtp.MaintenanceOnFor: unlogged(_on, names=["reason"], in_maintenance=False),
    vtp.MaintenanceOff: unlogged(_off, in_maintenance=True),
    vtp.MaintenanceStatus: unlogged(_status, in_maintenance=True),
    vtp.ClusterMaintenanceOn: unlogged(
        _cluster_on, names=["reason"], in_maintenance=True, since=MAINTENANCE_VERSION
    ),
    # With a data engine, too: the directory may have been used without it before.
    vtp.ClusterMaintenanceOff: unlogged(
        _cluster_off, in_maintenance=True, since=MAINTENANCE_VERSION
    ),
}
