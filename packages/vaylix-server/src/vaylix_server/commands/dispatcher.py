"""The checks of a request in their order, then its handler.

The order is observable: deadline, pipelining into a transaction, rate, payload size, decoding,
quotas, AUTH, authentication, age of the transaction, maintenance, room in the transaction,
permission, execution. The first check that fails decides the answer, and later ones are not made.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from uuid import UUID

import vaylix_protocol as vtp
from vaylix_protocol import ErrorCode, ErrorReply, InvalidPayload, Request, error_reply
from vaylix_server.commands.actions import Action, End
from vaylix_server.commands.audited import RequestAudit
from vaylix_server.commands.handlers.engine import ENGINE_HANDLERS
from vaylix_server.commands.handlers.table import HANDLERS, TRANSACTION_CONTROL
from vaylix_server.commands.spec import (
    GROWING,
    RULES,
    CommandRule,
    is_permitted,
    is_safe_in_maintenance,
)
from vaylix_server.limits.rate_limit import TokenBucket

if TYPE_CHECKING:
    from vaylix_server.commands.caller import Caller

__all__ = ["Dispatcher"]


class Dispatcher:
    """Checks the requests of one connection, and calls their handlers."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._services = services = caller.services
        self._handlers = HANDLERS if services.engine is None else ENGINE_HANDLERS
        self._payload_bytes_max = services.settings.max_request_payload_bytes
        self._bucket: TokenBucket | None = None
        rate = services.settings.requests_per_second
        if rate is not None:
            self._bucket = TokenBucket(
                rate=rate, burst=services.settings.burst, now=services.loop.time()
            )

        self.audit = None if services.audit is None else RequestAudit(services.audit, caller)

    def handle(self, request: Request) -> Action:
        """Return the action for a request, and write audit events about it."""
        if self.audit is None:
            return self._decide(request)
        return self.audit.watch(request, self._decide)

    def _decide(self, request: Request) -> Action:
        """Return the refusal of a request, or the decision of its handler."""
        services, command = self._services, request.command
        refusal = self._refuse_before_decoding(request)
        if refusal is not None:
            return refusal
        if request.payload_bytes > self._payload_bytes_max:
            return End(f"{ErrorCode.QUOTA_EXCEEDED.code}: {request.payload_bytes} payload bytes")
        services.metrics.requests += 1
        if services.settings.log_requests:
            self._log_request(request)
        if isinstance(command, InvalidPayload):
            return error_reply(command.error_code)
        rule = RULES[type(command)]
        if not rule.fits(command, services.limits):
            return error_reply(ErrorCode.QUOTA_EXCEEDED)
        if not isinstance(command, vtp.Auth):
            refusal = self._refuse_session(rule, command) or self._refuse_command(rule, request)
            if refusal is not None:
                return refusal
        return self._handlers[type(command)](self._caller, request)

    def _refuse_before_decoding(self, request: Request) -> ErrorReply | None:
        metadata = request.metadata
        if metadata.deadline_ms == 0:
            return error_reply(ErrorCode.DEADLINE_EXCEEDED)
        if self._caller.transaction is not None and metadata.sequence is not None:
            return error_reply(
                ErrorCode.PROTOCOL_STATE_VIOLATION,
                detail="pipelined requests are not supported inside transactions",
            )
        if self._bucket is not None and not self._bucket.take(self._services.loop.time()):
            return error_reply(ErrorCode.RATE_LIMITED)
        return None

    def _refuse_session(self, rule: CommandRule, command: vtp.Command) -> ErrorReply | None:
        """Check the state of the session and of the node, but not the rights."""
        services, caller = self._services, self._caller
        if not caller.is_known and not isinstance(command, vtp.Ping | vtp.OpenPeerStream):
            services.metrics.auth_failures += 1
            return error_reply(ErrorCode.AUTH_REQUIRED)
        lifetime = services.settings.transaction_max_seconds
        transaction = caller.transaction
        if transaction is not None and transaction.is_older_than(lifetime, services.loop.time()):
            caller.set_transaction(None)
            services.metrics.transactions_discarded += 1
            services.metrics.transactions_timed_out += 1
            return error_reply(ErrorCode.TRANSACTION_EXPIRED, seconds=lifetime)
        if services.maintenance.is_on and not is_safe_in_maintenance(rule, command):
            return services.maintenance.refuse()
        return None

    def _refuse_command(self, rule: CommandRule, request: Request) -> ErrorReply | None:
        """Check that an open transaction accepts the command, and that the user has the rights."""
        transaction, command = self._caller.transaction, request.command
        assert not isinstance(command, InvalidPayload)
        if transaction is not None and type(command) not in TRANSACTION_CONTROL:
            if not transaction.has_room_for(request.payload_bytes):
                return error_reply(ErrorCode.QUOTA_EXCEEDED)
            if not rule.in_transaction:
                return error_reply(ErrorCode.UNSUPPORTED_COMMAND)
        if type(command) in GROWING and self._services.memory.is_full:
            return self._services.memory.refuse()
        rights = self._caller.rights
        if rights is not None and not is_permitted(rule, command, rights):
            return error_reply(ErrorCode.PERMISSION_DENIED)
        return None

    def _log_request(self, request: Request) -> None:
        self._services.log.info(
            "server.connection",
            f"{self._caller.label} request_id={UUID(bytes=request.request_id)} "
            f"opcode={type(request.command).__name__}",
        )
