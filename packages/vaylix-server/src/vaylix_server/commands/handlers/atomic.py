"""ATOMIC: its guards and commands become one log command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply, error_reply
from vaylix_server.commands.actions import Action, Read, Submit
from vaylix_server.commands.handlers import data, engine
from vaylix_server.commands.spec import DataCommand, Records
from vaylix_storage import commands as log
from vaylix_storage import request_digest
from vaylix_storage.operations import OPERATIONS, is_write, keys_of, returns_data

if TYPE_CHECKING:
    from vaylix_server.commands.caller import Caller
    from vaylix_server.limits.quotas import Limits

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


def _excess(command: log.Atomic, limits: Limits) -> str | None:
    """Return which quota the request exceeds, and what to do; None if it fits."""
    guards, parts = command.guards, command.commands
    if len(guards) > vtp.GUARDS_MAX:
        return (
            f"ATOMIC has {len(guards)} guards, and may have {vtp.GUARDS_MAX}; "
            "guard one key that every writer changes instead"
        )
    if len(parts) > limits.atomic_commands_max:
        return _over("commands", len(parts), limits.atomic_commands_max, "transaction-queue-len")
    key_bytes = max(map(len, keys_of(command)), default=0)
    if key_bytes > limits.key_bytes_max:
        return _over("bytes in a key", key_bytes, limits.key_bytes_max, "key-bytes")
    values = [guard.value for guard in guards if isinstance(guard, log.ValueGuard)]
    for part in parts:
        operands = OPERATIONS[type(part)].operands
        values += operands.values(part)
        if operands.is_batch and (count := len(operands.keys(part))) > limits.batch_keys_max:
            return _over("keys in a command", count, limits.batch_keys_max, "keys-per-batch")
    value_bytes = max(map(len, values), default=0)
    if value_bytes > limits.value_bytes_max:
        return _over("bytes in a value", value_bytes, limits.value_bytes_max, "value-bytes")
    return None


def _over(what: str, count: int, limit: int, flag: str) -> str:
    return f"ATOMIC has {count} {what}, and may have {limit}; send less, or raise --max-{flag}"


def _fault(command: log.Atomic, once: log.Once) -> str | None:
    """Return why ONCE cannot be used with this request, and what to do; None if it can."""
    if not once.ttl_ms:
        return "the once key has a lifetime of 0 ms; let it live longer than the client retries"
    if keys_of(command).count(once.key) > 1:
        name = once.key.decode(errors="replace")
        return f"a guard or command names the once key '{name}'; use a key of its own"
    for number, part in enumerate(command.commands, 1):
        if returns_data(part):
            return (
                f"command {number} ({type(part).__name__.upper()}) returns a stored value, which "
                "ONCE cannot record; read it with another request"
            )
    return None


def _atomic(caller: Caller, command: log.Command, payload_bytes: int) -> Action:
    assert isinstance(command, log.Atomic)
    if command.once is not None:
        fault = _fault(command, command.once)
        if fault is not None:
            return error_reply(ErrorCode.INVALID_ATOMIC, detail=fault)
        digest = request_digest(caller.username, command.guards, command.commands)
        once = msgspec.structs.replace(command.once, digest=digest)
        command = msgspec.structs.replace(command, once=once)
    return Submit(command, payload_bytes) if is_write(command) else Read(command)


class _AtomicCommand(DataCommand):
    """The record of ATOMIC: quotas and the memory limit apply to what it holds."""

    def fits(self, command: log.Command, limits: Limits) -> bool:
        return _excess(cast("log.Atomic", command), limits) is None

    def refuse_size(self, command: log.Command, limits: Limits) -> ErrorReply:
        code = ErrorCode.QUOTA_EXCEEDED
        return ErrorReply(code.code, code.title, str(_excess(cast("log.Atomic", command), limits)))

    def may_grow(self, command: log.Command) -> bool:
        # A lock can be renewed and released when memory is full.
        assert isinstance(command, log.Atomic)
        return command.once is not None or any(
            OPERATIONS[type(part)].grows for part in command.commands
        )


_OPERATION: Final = OPERATIONS[log.Atomic]
COMMANDS: Final[Records] = {
    vtp.Atomic: _AtomicCommand(
        logged_as=log.Atomic,
        translate=_translate,
        handle=_atomic,
        handle_with_engine=engine.needing_revisions(_atomic),
        operands=_OPERATION.operands,
        grows=_OPERATION.grows,
        since=_OPERATION.since,
        is_queueable=False,
    )
}
