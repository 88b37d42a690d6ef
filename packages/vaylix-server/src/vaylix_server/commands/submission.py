"""A READ or ATOMIC that the service of a wire protocol carries out for a user.

The service has had the client's own commands admitted, so reads and guards need no grant here.
Writes do, and so does everything once the user's rights differ from those of that admission.

The command is logged under its user. If users change before it is applied, the state machine checks
it again, guards included, and may refuse it without any effect. While the rights of this user are
the same, it is then submitted once more.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_server.commands.actions import Read, Submit
from vaylix_server.commands.translate import bounded, reply_bytes_max_of, reply_of
from vaylix_server.write.not_executed import not_executed
from vaylix_server.write.run import Run

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_protocol import Reply, Request
    from vaylix_server.access import Rights
    from vaylix_server.commands.caller import Caller
    from vaylix_server.commands.dispatcher import Dispatcher
    from vaylix_server.state.machine import Outcome
    from vaylix_storage.commands import Command

__all__ = ["Submission"]

# Each further attempt needs another change of users while the command is in flight.
ATTEMPTS_MAX = 16
_USERS_KEEP_CHANGING: Final = not_executed("users or roles keep changing; try again")
_UNCONFIRMED_READ: Final = not_executed("the read could not be confirmed in time; try again")


class Submission:
    """The owner of the runs of one command. `done` is called once, in a later turn of the loop."""

    def __init__(
        self,
        caller: Caller,
        dispatcher: Dispatcher,
        request: Request,
        admitted_rights: Rights | None,
        done: Callable[[Reply], None],
    ) -> None:
        caller.refresh_rights()
        self._caller = caller
        self._dispatcher = dispatcher
        self._request = request
        self._rights = caller.rights if admitted_rights is None else admitted_rights
        self._done = done
        self._command: Command | None = None
        self._attempts = 0

    def start(self) -> None:
        """Submit the command, as soon as there is no backpressure."""
        if self._caller.run_path.is_full:
            self._caller.run_path.when_capacity(self._submit)
        else:
            self._submit()

    def _has_same_rights(self) -> bool:
        self._caller.refresh_rights()
        return self._caller.rights is self._rights

    def _submit(self) -> None:
        caller, request, path = self._caller, self._request, self._caller.run_path
        action = self._dispatcher.decide_internal(request, reads_freely=self._has_same_rights())
        if not isinstance(action, (Read, Submit)):
            assert isinstance(action, ErrorReply)
            self._finish(action)
            return
        self._command = command = action.command
        self._attempts += 1
        if isinstance(action, Read) and path.read_gate.is_open:
            keyspace = caller.services.keyspace
            self._answer(keyspace.apply((command,), path.read_time_ms(), want_results=True)[0])
            return
        run = Run(self, caller.principal)
        run.username, run.readable = caller.username, caller.readable
        if isinstance(action, Read):
            run.add_read(request.request_id, command)
        else:
            write = bounded(command, reply_bytes_max_of(vtp.FRAME_BYTES_MAX))
            run.add_write(request.request_id, write, request.payload_bytes)
        path.submit(run)

    def settle(self, run: Run, results: Sequence[Outcome]) -> None:
        """Take the result."""
        del run
        self._answer(results[0])

    def fail(self, run: Run, reply: ErrorReply) -> None:
        """Take the error. Only the outcome of a write can be unknown."""
        is_harmless = not run.logged_count and reply.code == ErrorCode.ACK_TIMEOUT.code
        self._answer(_UNCONFIRMED_READ if is_harmless else reply)

    def flush(self) -> None:
        """Do nothing: the answer is scheduled already."""

    def _answer(self, outcome: Outcome) -> None:
        assert self._command is not None
        if not isinstance(outcome, ErrorReply):
            self._finish(reply_of(self._command, outcome))
        elif outcome.code != ErrorCode.PERMISSION_DENIED.code or not self._has_same_rights():
            self._finish(outcome)
        elif self._attempts < ATTEMPTS_MAX:
            self._caller.services.loop.call_soon(self.start)
        else:
            self._finish(_USERS_KEEP_CHANGING)

    def _finish(self, reply: Reply) -> None:
        self._caller.services.loop.call_soon(self._done, reply)
