"""The handler of each command: one table, called once all checks of a request have passed."""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import (
    ErrorCode,
    ErrorReply,
    Reply,
    Request,
    error_reply,
)
from vaylix_server.access import may_apply
from vaylix_server.commands.actions import Action, Handler, HandOver, Read, Start, Submit
from vaylix_server.commands.handlers.clients import CLIENT_HANDLERS
from vaylix_server.commands.handlers.files import FILE_HANDLERS
from vaylix_server.commands.handlers.users import ACCESS_HANDLERS
from vaylix_server.commands.spec import PEER_MESSAGES
from vaylix_server.commands.transaction import Transaction
from vaylix_server.commands.translate import PREPARE, is_write
from vaylix_server.limits.maintenance import MAINTENANCE_HANDLERS
from vaylix_server.snapshots.backups import SlowCommands
from vaylix_storage.commands import Exec

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping

    from vaylix_server.access import Principal
    from vaylix_server.commands.caller import Caller

    _Work = Callable[[SlowCommands, vtp.Command, Principal], Coroutine[None, None, Reply]]

__all__ = ["HANDLERS", "TRANSACTION_CONTROL"]

_ANONYMOUS: Final = "anonymous"
_QUEUED: Final = vtp.Value(b"QUEUED")


# Data


def _on_data(caller: Caller, request: Request) -> Action:
    """Submit a write, read, or queue either in the open transaction."""
    command = request.command
    assert not isinstance(command, vtp.InvalidPayload)
    prepared = PREPARE[type(command)](command)
    changes = is_write(prepared)
    transaction = caller.transaction
    if transaction is not None:
        transaction.add(prepared, request.payload_bytes, is_write=changes)
        return _QUEUED
    return Submit(prepared, request.payload_bytes) if changes else Read(prepared)


def _ping(caller: Caller, request: Request) -> Action:
    """Answer at once: the reply does not depend on earlier writes."""
    command = request.command
    assert isinstance(command, vtp.Ping)
    if caller.transaction is not None:
        return _on_data(caller, request)
    return vtp.Value(b"PONG" if command.message is None else command.message)


# Transactions


def _multi(caller: Caller, _request: Request) -> Action:
    services = caller.services
    if caller.transaction is not None:
        return error_reply(ErrorCode.TRANSACTION_ALREADY_ACTIVE)
    queue_max = services.settings.max_transaction_queue_len
    caller.set_transaction(Transaction(started=services.loop.time(), queue_max=queue_max))
    services.metrics.transactions_begun += 1
    return vtp.Ok()


def _discard(caller: Caller, _request: Request) -> Action:
    if caller.transaction is None:
        return error_reply(ErrorCode.NO_TRANSACTION)
    caller.set_transaction(None)
    caller.services.metrics.transactions_discarded += 1
    return vtp.Ok()


def _exec(caller: Caller, _request: Request) -> Action:
    """End the transaction, even if its commands fail."""
    transaction = caller.transaction
    if transaction is None:
        return error_reply(ErrorCode.NO_TRANSACTION)
    refusal = caller.services.run_path.refusal() if transaction.has_writes else None
    if refusal is not None:
        # The transaction stays open.
        return refusal
    caller.set_transaction(None)
    command = Exec(tuple(transaction.commands))
    if caller.rights is not None and not may_apply(command, caller.rights):
        # Users or roles may have changed since the commands were queued.
        return error_reply(ErrorCode.PERMISSION_DENIED)
    return Submit(command, transaction.queued_bytes) if transaction.has_writes else Read(command)


# Sessions and diagnostics


def _auth(caller: Caller, request: Request) -> Action:
    services, command = caller.services, request.command
    assert isinstance(command, vtp.Auth)
    if not caller.may_log_in:
        denied = ErrorCode.PERMISSION_DENIED
        why = "this socket only tells the health; use the port, or name it with --local-socket"
        return ErrorReply(denied.code, denied.title, f"{denied.message()}: {why}")
    if services.settings.disable_auth:
        caller.log_in(_ANONYMOUS)
        services.metrics.auth_successes += 1
        return vtp.Ok()
    username, password = command.username, command.password

    def begin(answer: Callable[[Reply | Exception], None]) -> None:
        def finish(refusal: ErrorReply | None) -> None:
            if refusal is None:
                caller.log_in(username)
            answer(vtp.Ok() if refusal is None else refusal)

        services.authenticator.authenticate(username, password, caller, finish)

    return Start(begin)


def _whoami(caller: Caller, _request: Request) -> Action:
    if caller.username is None or caller.rights is None:
        return error_reply(ErrorCode.AUTH_REQUIRED)
    return caller.services.diagnostics.whoami(caller.username, caller.rights)


def _slow(work: _Work, *, writes: bool = False) -> Handler:
    """Return the handler of a command that takes longer than a turn of the loop."""

    def handle(caller: Caller, request: Request) -> Action:
        command, principal = request.command, caller.principal
        assert not isinstance(command, vtp.InvalidPayload)
        slow = caller.services.slow_commands
        return Start(
            lambda answer: slow.start(work(slow, command, principal), answer, writes=writes)
        )

    return handle


def _backup(work: _Work) -> Handler:
    """Return the handler of a command that reads the whole state."""
    handle = _slow(work)

    def handle_at_leader(caller: Caller, request: Request) -> Action:
        refusal = caller.services.write_path.refusal() if caller.reads_at_leader else None
        return refusal or handle(caller, request)

    return handle_at_leader


# Other nodes


def _old_peer(_caller: Caller, _request: Request) -> Action:
    """Refuse a message between nodes of version 0.9."""
    return error_reply(
        ErrorCode.INVALID_ARGUMENTS,
        detail="the other node replicates as version 0.9 does; nodes from version 0.10 on form a "
        "cluster only among themselves",
    )


def _open_peer_stream(caller: Caller, _request: Request) -> Action:
    cluster = caller.services.cluster
    return (
        error_reply(ErrorCode.UNSUPPORTED_COMMAND)
        if cluster is None
        else HandOver(cluster.peers.accept)
    )


def _start(caller: Caller, begin: Callable[[Callable[[Reply], None]], None]) -> Action:
    """Return the action of a command of the cluster, which may know its answer at once."""

    def begin_later(answer: Callable[[Reply | Exception], None]) -> None:
        def answer_later(reply: Reply) -> None:
            caller.services.loop.call_soon(answer, reply)

        begin(answer_later)

    return Start(begin_later)


def _promote(caller: Caller, _request: Request) -> Action:
    """Make this node the leader."""
    cluster = caller.services.cluster
    if cluster is None:
        return error_reply(ErrorCode.PROMOTION_DENIED, detail="only followers may be promoted")
    return _start(caller, cluster.promote)


def _change_members(caller: Caller, request: Request) -> Action:
    """Add or remove a node."""
    cluster, command = caller.services.cluster, request.command
    if cluster is None:
        return error_reply(
            ErrorCode.INVALID_ARGUMENTS,
            detail="this server stands alone; with --node-id, --replication-role leader and "
            "--replication-advertise-addr it goes on as a cluster that others can join",
        )
    members = cluster.membership
    if isinstance(command, vtp.ClusterJoin):
        name, address = command.node_id, command.address
        return _start(caller, lambda answer: members.join(name, address, answer))
    assert isinstance(command, vtp.ClusterRemove)
    name = command.node_id
    return _start(caller, lambda answer: members.remove(name, answer))


def _pause(caller: Caller, request: Request) -> Action:
    """Let a node that reads along stand still, or go on."""
    cluster = caller.services.cluster
    if cluster is None:
        return error_reply(ErrorCode.INVALID_ARGUMENTS, detail="this server stands alone")
    return cluster.membership.pause(is_paused=isinstance(request.command, vtp.PauseReplication))


# They act on the transaction instead of being queued.
_CONTROL: Final[dict[type[vtp.Command], Handler]] = {
    vtp.Multi: _multi,
    vtp.Exec: _exec,
    vtp.Discard: _discard,
}
TRANSACTION_CONTROL: Final = frozenset(_CONTROL)

_SESSION: Final[dict[type[vtp.Command], Handler]] = {
    vtp.Auth: _auth,
    vtp.Ping: _ping,
    vtp.WhoAmI: _whoami,
    vtp.Info: lambda caller, _: caller.services.diagnostics.info(),
    vtp.Metrics: lambda caller, _: caller.services.diagnostics.metrics(),
    vtp.MetricsProm: lambda caller, _: caller.services.diagnostics.exposition(),
    vtp.ShowCluster: lambda caller, _: caller.services.diagnostics.cluster(),
    vtp.ShowReplication: lambda caller, _: caller.services.diagnostics.replication(),
    vtp.Health: lambda caller, _: caller.services.diagnostics.health(),
}

_SLOW: Final[dict[type[vtp.Command], Handler]] = {
    vtp.Save: _slow(SlowCommands.save),
    vtp.Snapshot: _slow(SlowCommands.save),
    vtp.Backup: _backup(SlowCommands.backup),
    vtp.BackupTo: _backup(SlowCommands.backup_to),
    vtp.BackupVerify: _slow(SlowCommands.verify),
    vtp.BackupVerifyFrom: _slow(SlowCommands.verify),
    vtp.Restore: _slow(SlowCommands.restore, writes=True),
    vtp.RestoreFrom: _slow(SlowCommands.restore, writes=True),
    vtp.RestoreCheck: _slow(SlowCommands.check),
    vtp.RestoreCheckFrom: _slow(SlowCommands.check),
}

HANDLERS: Final[Mapping[type[vtp.Command], Handler]] = MappingProxyType(
    {
        **dict.fromkeys(PREPARE, _on_data),
        **_CONTROL,
        **_SESSION,
        **_SLOW,
        **ACCESS_HANDLERS,
        **MAINTENANCE_HANDLERS,
        **CLIENT_HANDLERS,
        **FILE_HANDLERS,
        **dict.fromkeys(PEER_MESSAGES, _old_peer),
        vtp.OpenPeerStream: _open_peer_stream,
        vtp.PromoteFollower: _promote,
        vtp.ClusterJoin: _change_members,
        vtp.ClusterRemove: _change_members,
        vtp.PauseReplication: _pause,
        vtp.ResumeReplication: _pause,
    }
)
