"""Translates requests into commands of the log, and their results into replies.

The protocol and the log have separate command types, because they change for different reasons: the
protocol gets new features, while old log entries must be replayed for ever.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, error_reply
from vaylix_storage import (
    Answer,
    CommandFailure,
    ExecResult,
    FailureCode,
    Result,
    ScanPage,
    reply_bytes,
)
from vaylix_storage import commands as log

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from vaylix_server.state.machine import Outcome
    from vaylix_server.telemetry.metrics import Metrics

__all__ = [
    "PREPARE",
    "bounded",
    "is_write",
    "prepare_set",
    "reply_of",
    "send_result",
    "value_bytes_max_of",
]

# Request id and status, which stand before the payload of a reply.
_REPLY_HEAD_BYTES: Final = 17

_CONDITIONS = {
    vtp.SetCondition.NONE: log.SetCondition.NONE,
    vtp.SetCondition.NX: log.SetCondition.NX,
    vtp.SetCondition.XX: log.SetCondition.XX,
}


def _ttl_ms(expiration: vtp.Expiration | None) -> int | None:
    if expiration is None:
        return None
    if expiration.unit is vtp.TimeUnit.MILLISECONDS:
        return expiration.amount
    return log.milliseconds(expiration.amount)


def prepare_set(command: vtp.Set) -> log.Set:
    """Translate SET; without options the result is the shortest of all commands."""
    if (
        command.expiration is None
        and command.if_version is None
        and not command.condition
        and not command.keep_ttl
        and not command.return_previous
    ):
        return log.Set(command.key, command.value)
    options = log.SetOptions(
        _CONDITIONS[command.condition],
        _ttl_ms(command.expiration),
        command.keep_ttl,
        command.return_previous,
        command.if_version,
    )
    return log.Set(command.key, command.value, options)


def _scan(command: vtp.Scan) -> log.Scan:
    pattern = None if command.pattern is None else command.pattern.encode()
    return log.Scan(command.cursor, pattern, command.count)


def _getex(command: vtp.GetEx) -> log.GetEx:
    return log.GetEx(command.key, _ttl_ms(command.expiration), command.persist)


# Each function takes the command type of its key; the type of the table cannot express that.
PREPARE: Mapping[type[vtp.Command], Callable[..., log.SimpleCommand]] = MappingProxyType(
    {
        vtp.Ping: lambda c: log.Ping(b"PONG" if c.message is None else c.message),
        vtp.Get: lambda c: log.Get(c.key),
        vtp.Exists: lambda c: log.Exists(c.key),
        vtp.Ttl: lambda c: log.Ttl(c.key),
        vtp.MGet: lambda c: log.MGet(c.keys),
        vtp.Scan: _scan,
        vtp.DbSize: lambda _: log.DbSize(),
        vtp.Count: lambda _: log.Count(),
        vtp.List: lambda _: log.List(),
        vtp.GetEx: _getex,
        vtp.GetDel: lambda c: log.GetDel(c.key),
        vtp.Set: prepare_set,
        vtp.SetNx: lambda c: log.SetNx(c.key, c.value),
        vtp.Incr: lambda c: log.Incr(c.key),
        vtp.Decr: lambda c: log.Decr(c.key),
        vtp.Expire: lambda c: log.Expire(c.key, log.milliseconds(c.seconds)),
        vtp.Persist: lambda c: log.Persist(c.key),
        vtp.MSet: lambda c: log.MSet(c.pairs),
        vtp.Del: lambda c: log.Del(c.keys),
        vtp.Rename: lambda c: log.Rename(c.source, c.destination),
        vtp.RenameNx: lambda c: log.RenameNx(c.source, c.destination),
        vtp.Clear: lambda _: log.Clear(),
    }
)

_READS = (
    log.Ping,
    log.Get,
    log.Exists,
    log.Ttl,
    log.MGet,
    log.Scan,
    log.DbSize,
    log.Count,
    log.List,
)


def is_write(command: log.Command) -> bool:
    """Return whether the command can change data, and so has to be logged."""
    if isinstance(command, log.GetEx):
        return command.persist or command.ttl_ms is not None
    if isinstance(command, log.Exec):
        return any(is_write(part) for part in command.commands)
    return not isinstance(command, _READS)


def bounded(command: log.Command, frame_bytes_max: int) -> log.Command:
    """Return the write so that it changes nothing if its reply is too large for a frame."""
    if not _returns_data(command):
        return command
    assert isinstance(command, log.Set | log.GetDel | log.GetEx | log.Exec)
    return log.Bounded(command, max(0, frame_bytes_max - _REPLY_HEAD_BYTES))


def _returns_data(command: log.Command) -> bool:
    """Return whether the reply can have any size."""
    if isinstance(command, log.Set):
        return command.options is not None and command.options.return_previous
    if isinstance(command, log.Exec):
        return any(map(_returns_data, command.commands))
    return isinstance(command, _RETURNS_DATA)


def reply_of(command: log.Command, result: Result) -> vtp.Reply:
    """Return the reply for the result of a command."""
    if isinstance(result, Answer):
        return vtp.Ok() if result is Answer.OK else vtp.NotFound()
    if isinstance(result, bytes):
        return vtp.Value(result)
    if isinstance(result, bool):
        return vtp.Bool(result)
    if isinstance(result, int):
        # COUNT and INTEGER look alike on the wire, but not inside of EXEC.
        return vtp.CountReply(result) if isinstance(command, _COUNTING) else vtp.Integer(result)
    if isinstance(result, ScanPage):
        return vtp.ScanPage(result.cursor, tuple(result.keys))
    if isinstance(result, list):
        return vtp.Entries(tuple(result))
    if isinstance(result, ExecResult):
        assert isinstance(command, log.Exec)
        parts = zip(command.commands, result.results, strict=True)
        return vtp.ExecResults(tuple(reply_of(part, outcome) for part, outcome in parts))
    if isinstance(result, CommandFailure):
        return _failure(result)
    return vtp.Strings(result)


def send_result(
    connection: vtp.Connection,
    metrics: Metrics,
    request_id: bytes,
    command: log.Command,
    result: Outcome,
) -> bytes:
    """Return the bytes of the reply to a command, and count a transaction that was carried out.

    One that is too large becomes SRV-013. LocalProtocolError when the client does not take even
    that.
    """
    if isinstance(result, vtp.ErrorReply):
        return connection.send_reply(request_id, result)
    if isinstance(result, ExecResult):
        metrics.transactions_committed += 1
    if isinstance(command, log.Bounded):
        command = command.command
    bytes_max = _reply_bytes_max(connection)
    # Known before anything is copied: a transaction can ask for gigabytes.
    if reply_bytes(result) > bytes_max:
        result = CommandFailure(
            FailureCode.REPLY_TOO_LARGE,
            reply_bytes=reply_bytes(result),
            reply_bytes_max=bytes_max,
        )
    return connection.send_reply(request_id, reply_of(command, result))


def value_bytes_max_of(connection: vtp.Connection) -> int:
    """Return how large a value may be that the client takes as a reply."""
    return _reply_bytes_max(connection) - reply_bytes(b"")


def _reply_bytes_max(connection: vtp.Connection) -> int:
    negotiation = connection.negotiation
    assert negotiation is not None
    return negotiation.max_frame_bytes - _REPLY_HEAD_BYTES


_RETURNS_DATA = (log.Get, log.MGet, log.Scan, log.List, log.GetDel, log.GetEx, log.Ping)
_COUNTING = (log.Del, log.DbSize, log.Count)


def _failure(failure: CommandFailure) -> vtp.ErrorReply:
    key = failure.key.decode()
    if failure.code is FailureCode.REPLY_TOO_LARGE:
        quota = ErrorCode.QUOTA_EXCEEDED
        return vtp.ErrorReply(quota.code, quota.title, failure.message)
    if failure.code is FailureCode.NOT_AN_INTEGER:
        value = failure.value.decode(errors="replace")
        return error_reply(ErrorCode.NOT_AN_INTEGER, key=key, value=value)
    if failure.code is FailureCode.NO_SUCH_RESTORE:
        return error_reply(ErrorCode.INVALID_STORAGE_OPERATION, detail=failure.message)
    return error_reply(ErrorCode.NUMERIC_OVERFLOW, key=key)
