"""The keys that a log command writes, and what its outcome says about each of them."""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_storage import Answer, AtomicResult, CommandFailure, ExecResult
from vaylix_storage import commands as log
from vaylix_storage.operations import is_write, keys_of

if TYPE_CHECKING:
    from vaylix_server.access import KeyCover
    from vaylix_server.state.outcomes import Outcome


# After any other error a write has changed nothing.
OUTCOME_UNKNOWN: Final = frozenset(
    error.code
    for error in (
        ErrorCode.ENGINE_UNAVAILABLE,
        ErrorCode.ACK_TIMEOUT,
        ErrorCode.ACK_UNAVAILABLE,
        ErrorCode.STORAGE_IO_FAILED,
    )
)


class Result(Enum):
    """Whether a write has taken effect; the values appear in the audit log."""

    APPLIED = "applied"
    NOT_APPLIED = "not_applied"
    UNKNOWN = "unknown"


class Write(NamedTuple):
    """A command and those of its keys that are audited."""

    command: log.Command
    keys: list[bytes]
    # The position of the command in its transaction; None for a whole request.
    position: int | None


def writes_of(command: log.Command, audited: KeyCover) -> list[Write]:
    """Return the commands of a request that write audited keys."""
    if not isinstance(command, (log.Exec, log.ExecEach, log.Atomic)):
        keys = _written_keys(command, audited)
        return [Write(command, keys, None)] if keys else []
    writes = [
        Write(part, keys, position)
        for position, part in enumerate(command.commands)
        if (keys := _written_keys(part, audited))
    ]
    once = command.once if isinstance(command, log.Atomic) else None
    if once is not None and audited.has_all((once.key,)):
        writes.append(Write(command, [once.key], None))
    return writes


def _written_keys(command: log.Command, audited: KeyCover) -> list[bytes]:
    keys = dict.fromkeys(keys_of(command) if is_write(command) else ())
    return [key for key in keys if audited.has_all((key,))]


def result_of(write: Write, outcome: Outcome) -> tuple[Result, str | None]:
    """Return the result of a write and its error code, given the outcome of its request."""
    # The once key, which has no position, is also written after a conflict.
    if isinstance(outcome, AtomicResult) and (
        outcome.is_repeat or not (outcome.succeeded or write.position is None)
    ):
        return Result.NOT_APPLIED, None
    if isinstance(outcome, (AtomicResult, ExecResult)) and write.position is not None:
        outcome = outcome.results[write.position]
    if isinstance(outcome, ErrorReply):
        is_unknown = outcome.code in OUTCOME_UNKNOWN
        return Result.UNKNOWN if is_unknown else Result.NOT_APPLIED, outcome.code
    if isinstance(outcome, CommandFailure):
        return Result.NOT_APPLIED, outcome.code.code
    is_applied = _is_applied(write.command, outcome)
    if is_applied is None:
        return Result.UNKNOWN, None
    return Result.APPLIED if is_applied else Result.NOT_APPLIED, None


def _is_applied(command: log.Command, result: Outcome) -> bool | None:
    """Return whether a command that has not failed took effect; None if its result hides that."""
    if isinstance(command, log.Set) and command.options and command.options.return_previous:
        options, existed = command.options, result is not Answer.NOT_FOUND
        if options.if_version is not None:
            return None if existed else False
        if options.condition is log.SetCondition.NONE:
            return True
        return existed == (options.condition is log.SetCondition.XX)
    if isinstance(command, log.Del):
        # A count does not say which of the keys existed.
        return bool(result) if result in (0, len(set(command.keys))) else None
    if isinstance(command, log.MapDel) or (isinstance(command, log.MapSet) and command.if_absent):
        return bool(result)
    if isinstance(command, log.SetRange):
        return bool(command.value)
    return result is not False and result is not Answer.NOT_FOUND
