"""The `ListPrefix` that the codec of a plugin has submitted.

It waits for the index, admission and a read barrier. The page and the removals are then read in one
callback, so they are of one moment.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from vaylix_protocol import ErrorReply
from vaylix_server.commands.handlers.engine import refuse_changes
from vaylix_server.connections.prefix_gate import PrefixGate
from vaylix_server.waits.listing import listing_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import Reply, Request
    from vaylix_server.commands.caller import Caller
    from vaylix_server.commands.dispatcher import Dispatcher
    from vaylix_server.wire_protocols import ListPrefix
    from vaylix_server.write.read_barrier import Confirmation


class CodecListing:
    """`request` is the plain READ PREFIX. `done` is called once, in a later turn of the loop."""

    def __init__(
        self,
        caller: Caller,
        dispatcher: Dispatcher,
        request: Request,
        command: ListPrefix,
        done: Callable[[Reply], None],
    ) -> None:
        self._caller = caller
        self._dispatcher = dispatcher
        self._request = request
        self._command = command
        self._done = done
        self._gate = PrefixGate(caller)

    def start(self) -> None:
        """Begin, or go on waiting."""
        if not self._gate.postpones(self._command.prefix, self.start):
            self._caller.routing.read_barrier(self._read, is_brief=False)

    def _read(self, confirmation: Confirmation) -> None:
        caller, services = self._caller, self._caller.services
        caller.login.refresh_rights()
        action = self._dispatcher.decide_internal(self._request, reads_freely=False)
        reply: Reply
        if isinstance(confirmation, ErrorReply):
            reply = confirmation
        elif isinstance(action, ErrorReply):
            reply = action
        elif services.engine is not None:
            reply = refuse_changes(caller)
        elif not services.index.is_ready_for(self._command.prefix):
            services.index.when_ready(self.start)
            return
        else:
            # The removals may have the expiries up to a later confirmation.
            now_ms = services.write_path.confirmed_time_ms(confirmation)
            now_ms = max(now_ms, services.removals.time_ms)
            try:
                reply = listing_of(services.keyspace, services.removals, self._command, now_ms)
            except Exception as error:  # noqa: BLE001 - a plugin may fail in any way.
                reply = caller.report(error)
        services.loop.call_soon(self._done, reply)
