"""Transactions whose client sends MULTI, the commands and EXEC without waiting for a reply.

Such a client has negotiated `Capabilities.PIPELINED_MULTI`, and gives its MULTI a `sequence`. Each
request passes the same checks as in any transaction, so errors, audit events and metrics are the
same. The server only does what a client that waits would do after a refusal:

- If MULTI is refused or the transaction expires, all requests up to EXEC or DISCARD get SRV-015.
  Otherwise they would be executed one by one.
- If a command is refused, EXEC discards the transaction, and gets SRV-015.
- If EXEC is refused, the transaction is discarded. Otherwise it would queue the next requests.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply, Request, error_reply
from vaylix_server.commands.actions import Action, Retry

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.commands.caller import Caller
    from vaylix_server.settings import Settings


_ABORTED: Final = error_reply(ErrorCode.NO_TRANSACTION)
# Clients send smaller requests without asking for the limit.
_ASSUMED_REQUEST_BYTES: Final = 1024 * 1024


def is_offered(settings: Settings) -> bool:
    """Return whether clients can pipeline their transactions without a change that users see."""
    return (
        # A failure of the database would be shared by all transactions of a batch.
        settings.data_engine is None
        # These logs would lack the DISCARD after a refusal.
        and not (settings.audit_commands or settings.log_requests)
        # Transactions that are sent together would exceed a rate that they keep one by one.
        and settings.requests_per_second is None
        # They would also pass a quota together, since none of them has been applied yet.
        and not settings.memory_quotas
        # A request above the limit ends the connection, and with it the transactions behind it.
        and settings.max_request_payload_bytes >= _ASSUMED_REQUEST_BYTES
    )


class PipelinedTransactions:
    """Applies the rules above to one connection. `check` admits a request, and handles it."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._has_refusal = False

    def applies_to(self, request: Request) -> bool:
        """Return whether the request is one for `decide`."""
        return self._caller.is_pipelining or (
            type(request.command) is vtp.Multi
            and request.metadata.sequence is not None
            and self._caller.capabilities.pipelines_transactions
        )

    def decide(self, request: Request, check: Callable[[Request], Action]) -> Action:
        """Return the action for a request. An exception of `check` counts as a refusal."""
        caller, kind = self._caller, type(request.command)
        is_aborted = caller.transaction is None or (self._has_refusal and kind is vtp.Exec)
        action: Action = _ABORTED
        try:
            if not (caller.is_pipelining and is_aborted):
                action = check(request)
        finally:
            if not isinstance(action, Retry):
                self._note(kind, is_refused=isinstance(action, ErrorReply))
        return action

    def _note(self, kind: type, *, is_refused: bool) -> None:
        if not self._caller.is_pipelining:
            if is_refused:
                # The commands behind the MULTI must not join a transaction that was open already.
                self._discard()
            self._caller.set_pipelining(is_pipelining=True)
        elif kind is vtp.Exec or kind is vtp.Discard:
            self._end()
        elif is_refused:
            self._has_refusal = True

    def _end(self) -> None:
        self._discard()
        self._has_refusal = False
        self._caller.set_pipelining(is_pipelining=False)

    def _discard(self) -> None:
        if self._caller.transaction is not None:
            self._caller.discard_transaction()
