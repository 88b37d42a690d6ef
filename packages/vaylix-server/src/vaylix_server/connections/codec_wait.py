"""The WAIT that the codec of a plugin has submitted during a `Pause`.

A paused connection is not read, so nothing would show that its client has left. Reading therefore
goes on while the WAIT is open, and any input ends it, as on VTP2.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_server.commands.actions import Action, Poll
from vaylix_server.commands.handlers import engine, wait

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import Reply, Request
    from vaylix_server.access import Rights
    from vaylix_server.commands.caller import Caller
    from vaylix_server.connections.input_gate import InputGate
    from vaylix_server.streams.stream import Stream
    from vaylix_server.waits.registry import Wait


_INTERRUPTED: Final = ErrorCode.DEADLINE_EXCEEDED.reply(
    "the wait has ended early, since the client has sent more or the connection is closing"
)


class CodecWait:
    """At most one open WAIT of a connection."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        # Set by the session; None once no further input will be read.
        self.input: InputGate | None = None
        self._wait: Wait | Stream | None = None

    def start(
        self, request: Request, admitted_rights: Rights | None, done: Callable[[Reply], None]
    ) -> None:
        """Open a WAIT, and end an earlier one. `done` is called once, in a later turn."""
        self.interrupt()
        caller, gate = self._caller, self.input
        if gate is None:
            caller.services.loop.call_soon(done, _INTERRUPTED)
            return
        handle: Callable[[Caller, Request], Action]
        handle = partial(wait.handle, admitted_rights=admitted_rights)
        if caller.services.engine is not None:
            handle = engine.needing_revisions(handle)
        action = handle(caller, request)
        if isinstance(action, Poll):
            self._wait = action.begin(partial(self._finish, done))
            gate.resume()
        else:
            assert isinstance(action, ErrorReply)
            caller.services.loop.call_soon(done, action)

    def interrupt(self) -> None:
        """End the open WAIT, if there is one."""
        if self._wait is not None:
            self._wait.finish(_INTERRUPTED)

    def close(self) -> None:
        """End the open WAIT, and all later ones at once."""
        self.input = None
        self.interrupt()

    def _finish(self, done: Callable[[Reply], None], outcome: Reply | Exception) -> None:
        self._wait = None
        if self.input is not None:
            self.input.pause()
        reply = self._caller.report(outcome) if isinstance(outcome, Exception) else outcome
        self._caller.services.loop.call_soon(done, reply)
