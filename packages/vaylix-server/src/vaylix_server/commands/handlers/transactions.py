"""MULTI, EXEC and DISCARD, which act on the transaction instead of being queued."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, Request, error_reply
from vaylix_server.access import may_apply, may_learn
from vaylix_server.commands.actions import Action, Read, Submit
from vaylix_server.commands.spec import (
    Records,
    ServerCommand,
    unlogged,
)
from vaylix_server.commands.transaction import Transaction
from vaylix_storage.commands import Exec
from vaylix_storage.operations import OPERATIONS

if TYPE_CHECKING:
    from vaylix_server.commands.caller import Caller


def _multi(caller: Caller, _request: Request) -> Action:
    services = caller.services
    if caller.transaction is not None:
        return error_reply(ErrorCode.TRANSACTION_ALREADY_ACTIVE)
    queue_max = caller.capabilities.limits.atomic_commands_max
    caller.set_transaction(Transaction(started=services.loop.time(), queue_max=queue_max))
    services.metrics.transactions_begun += 1
    return vtp.Ok()


def _discard(caller: Caller, _request: Request) -> Action:
    if caller.transaction is None:
        return error_reply(ErrorCode.NO_TRANSACTION)
    caller.discard_transaction()
    return vtp.Ok()


def _exec(caller: Caller, _request: Request) -> Action:
    """End the transaction, even if its commands fail."""
    transaction = caller.transaction
    if transaction is None:
        return error_reply(ErrorCode.NO_TRANSACTION)
    path = caller.services.direct_path
    refusal = (
        (caller.routing.path.refusal() or path.data_refusal)
        if transaction.has_writes
        else path.read_refusal()
    )
    if refusal is not None:
        # The transaction stays open.
        return refusal
    caller.set_transaction(None)
    command, rights = Exec(tuple(transaction.commands)), caller.login.rights
    if rights is not None and not (may_apply(command, rights) and may_learn(command, rights)):
        # Users or roles may have changed since the commands were queued.
        return error_reply(ErrorCode.PERMISSION_DENIED)
    return Submit(command, transaction.queued_bytes) if transaction.has_writes else Read(command)


COMMANDS: Final[Records] = {
    vtp.Multi: unlogged(_multi, in_maintenance=False),
    # Permissions, quotas and the memory limit were checked for each command when it was queued.
    vtp.Exec: ServerCommand(
        handle=_exec,
        handle_with_engine=None,
        names=(),
        values=(),
        in_maintenance=False,
        grows=False,
        since=OPERATIONS[Exec].since,
    ),
    vtp.Discard: unlogged(_discard, in_maintenance=True),
}
