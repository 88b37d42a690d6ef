"""The exchange of a transaction that one ATOMIC cannot hold: MULTI, its commands, and EXEC. Pure.

The driver sends `TransactionPlan.command`, and passes its outcome to `advance`. It must own the
connection until the end, so that no command of others gets queued by accident.

Each request waits for the answer to the one before it, so that no part is applied alone:

- The commands behind a refused MULTI would run on their own. So would those behind the command
  that finds the transaction expired (SRV-034), as after a stall of the network.
- After a refused command, EXEC would still run the rest. So DISCARD follows instead.
- An EXEC that is refused before it takes the queue (SRV-012, SRV-033, SRV-036, SRV-037) leaves the
  transaction open, and the error does not tell. So DISCARD follows a failed EXEC. It answers OK
  if the transaction was still open and SRV-015 if it was not; both are a known state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

from vaylix_client._quota_hints import UNNAMED_QUOTA, quota_hint
from vaylix_client.errors import (
    ClientError,
    InvalidCallError,
    NotSentError,
    OutcomeUnknownError,
    in_transport,
    server_error,
)
from vaylix_protocol import (
    Discard,
    ErrorCode,
    ErrorReply,
    Exec,
    ExecResults,
    Multi,
    NotFound,
    Ok,
    Queued,
    Reply,
    ReplyKind,
    reply_kind_of,
)

if TYPE_CHECKING:
    from collections.abc import Generator

    from vaylix_client._call import Outcome
    from vaylix_client._connection.session import Cause
    from vaylix_protocol import Command

    Steps: TypeAlias = Generator[Command, Outcome, None]


_SLOW_HINT: Final = (
    "a transaction takes a round trip for each call if one of them names no key, or if it exceeds "
    "the server's --max-request-payload-bytes"
)


class TransactionPlan:
    """What to send for one transaction, and what the answers mean. Used once."""

    def __init__(self, commands: tuple[Command, ...]) -> None:
        self.commands = commands
        self.reads_only = all(command.reads_only for command in commands)
        self._result: ExecResults | ClientError | None = None
        self._is_abandoned = False
        self._may_have_run = False
        self._is_state_known = True
        self._steps = self._exchange()
        self.command: Command | None = next(self._steps)
        """What to send next; `None` at the end."""

    @property
    def must_close(self) -> bool:
        """Whether a driver that stops now has to close the connection, to drop the transaction."""
        return self.command is not None or not self._is_state_known

    def advance(self, outcome: Outcome) -> None:
        """Handle the outcome of `command`."""
        try:
            self.command = self._steps.send(outcome)
        except StopIteration:
            self.command = None

    def result(self) -> ExecResults | ClientError:
        """Return the results of the finished transaction, or why there are none.

        That is `NotSentError` after an interruption before EXEC, a `ServerError` for a refusal, and
        `OutcomeUnknownError` if EXEC got no answer, or one that does not fit.
        """
        assert self._result is not None, "the transaction has not ended"
        return self._result

    def abandon(self) -> None:
        """Record that the caller gave up: unless EXEC has left, discard."""
        self._is_abandoned = True

    def interruption(self, cause: Cause) -> ClientError:
        """Return what it means to the caller that its time is over now."""
        if self._may_have_run:
            return cause.outcome_unknown(reads_only=False)
        error = cause.not_sent()
        error.hint = _SLOW_HINT
        return error

    def _exchange(self) -> Steps:
        if not isinstance(begun := (yield Multi()), Ok):
            # An error reply to MULTI opens nothing; an interruption ends the connection.
            self._result = _refused(begun)
            return
        for position, command in enumerate(self.commands, 2):
            if self._is_abandoned:
                break
            if not isinstance(answer := (yield command), Queued):
                error = _refused(answer)
                if answer == UNNAMED_QUOTA:
                    error.hint = quota_hint(command, {}, position)
                yield from self._discard(error)
                return
        if self._is_abandoned:
            yield from self._discard(_refused(None))
            return
        self._may_have_run = True
        executed = yield Exec()
        if isinstance(executed, ClientError):
            self._result = executed
        elif not isinstance(executed, ExecResults):
            yield from self._discard(_refused(executed))
        elif self._fits(executed.results):
            self._result = executed
        else:
            # Something ran, but the server does not say what we asked for.
            self._result, self._is_state_known = misfit(), False

    def _fits(self, results: tuple[Reply, ...]) -> bool:
        return len(results) == len(self.commands) and all(map(can_answer, results, self.commands))

    def _discard(self, error: ClientError) -> Steps:
        self._result = error
        answer = yield Discard()
        is_gone = isinstance(answer, ErrorReply) and answer.code == ErrorCode.NO_TRANSACTION.code
        self._is_state_known = is_gone or isinstance(answer, Ok)


def misfit() -> OutcomeUnknownError:
    """Return the error for results that do not belong to the commands that were sent."""
    code = ErrorCode.CORRUPTED_PAYLOAD
    return OutcomeUnknownError.of(code, in_transport(f"{code.message()} (outcome unknown)"))


def can_answer(result: Reply, command: Command) -> bool:
    """Whether a result is of the kind that the command answers with."""
    kind = reply_kind_of(command)
    return result.kind is kind or (kind is ReplyKind.VALUE and isinstance(result, NotFound))


def _refused(answer: Outcome | None) -> ClientError:
    """Return the error for a transaction that was not executed."""
    if isinstance(answer, ErrorReply):
        return server_error(answer)
    if isinstance(answer, InvalidCallError):
        return answer
    cause = answer if isinstance(answer, ClientError) else None
    error = NotSentError(
        cause.code if cause else ErrorCode.TRANSPORT_IO_FAILED.code,
        cause.name if cause else ErrorCode.TRANSPORT_IO_FAILED.title,
        f"transaction not executed: {cause.message if cause else 'given up by the caller'}",
        retryable=True,
    )
    error.__cause__ = cause
    return error
