"""ATOMIC: its guards and commands become one log command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

import vaylix_protocol as vtp
from vaylix_server.commands.actions import Action, Read, Submit
from vaylix_server.commands.handlers import data, engine
from vaylix_server.commands.spec import DataCommand, Records
from vaylix_storage import commands as log
from vaylix_storage import request_digest
from vaylix_storage.operations import is_write

if TYPE_CHECKING:
    from vaylix_server.commands.caller import Caller

__all__ = ["COMMANDS"]


def _guard(guard: vtp.Guard) -> log.Guard:
    if isinstance(guard, vtp.ValueGuard):
        return log.ValueGuard(guard.key, guard.value)
    return log.RevisionGuard(guard.key, guard.revision, guard.expires_at_ms)


def _part(part: vtp.AtomicPart) -> log.AtomicPart:
    if isinstance(part, vtp.ExpireMs):
        return (log.ExpireAt if part.is_absolute else log.Expire)(part.key, part.ms)
    record = data.COMMANDS[type(part)]
    assert isinstance(record, DataCommand)
    return cast("log.AtomicPart", record.translate(part))


def _translate(command: vtp.Atomic) -> log.Atomic:
    """Translate ATOMIC; the digest needs the user, and is added once the request is admitted."""
    once = None if command.once is None else log.Once(command.once.key, command.once.ttl_ms, b"")
    return log.Atomic(tuple(map(_guard, command.guards)), tuple(map(_part, command.commands)), once)


def _atomic(caller: Caller, command: log.Command, payload_bytes: int) -> Action:
    assert isinstance(command, log.Atomic)
    if caller.transaction is not None:
        return vtp.error_reply(vtp.ErrorCode.UNSUPPORTED_COMMAND)
    if command.once is not None:
        digest = request_digest(caller.username, command.guards, command.commands)
        once = msgspec.structs.replace(command.once, digest=digest)
        command = msgspec.structs.replace(command, once=once)
    return Submit(command, payload_bytes) if is_write(command) else Read(command)


COMMANDS: Final[Records] = {
    vtp.Atomic: data.data(
        log.Atomic, _translate, handle=_atomic, with_engine=engine.needing_revisions(_atomic)
    )
}
