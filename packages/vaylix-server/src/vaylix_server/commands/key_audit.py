"""The `key_change` records of `--audit-keys`.

Native admission passes no write of an audited key. So on every port such a write goes through the
dispatcher of the node that has received it, as a request or as the ATOMIC of a plugin.

A plugin may submit several ATOMICs for one command of its client, or none. If it has announced the
command, only the ATOMICs that may have changed a key are recorded. The announced keys that are left
at the end of the command are recorded as not applied.

One ATOMIC may also commit many commands, of several connections. Each is then a `WriteAuthor`, and
gets the records that it would get alone.
"""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias, cast

import vaylix_protocol as vtp
from vaylix_audit import NIL_REQUEST, AuditStatus
from vaylix_node.internal.system.system_time import wall_ms
from vaylix_protocol import ErrorReply, InvalidPayload, Request, port_commands
from vaylix_server.access import KeyCover
from vaylix_server.audit.key_text import RECORDED_KEY_BYTES_MAX, recorded_key
from vaylix_server.commands.actions import Action, Retry, Submit
from vaylix_server.commands.audited import UNWRITABLE, name_of, new_template
from vaylix_server.commands.key_changes import Result, Write, result_of, writes_of
from vaylix_server.commands.spec import DataCommand
from vaylix_server.commands.table import COMMANDS, record_of
from vaylix_server.wire_protocols import NamedRequest
from vaylix_storage import AtomicResult
from vaylix_storage.commands import Exec, ExpireAt

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from vaylix_audit import EventTemplate
    from vaylix_server.audit.trail import AuditTrail
    from vaylix_server.commands.caller import Caller
    from vaylix_server.state.outcomes import Outcome
    from vaylix_server.wire_protocols import WriteAuthor

_EVENT_TYPE: Final = "key_change"
_EXEC: Final = vtp.Exec.opcode.name
_BACKLOG_POLL_SECONDS: Final = 0.01
_WHOLE: Final = Write(Exec(()), [], None)
# One record of an ATOMIC with authors: the audit of its connection, its command, user and key.
_Share: TypeAlias = "tuple[KeyAudit, WriteAuthor | None, str | None, bytes]"
# The opcodes of the log commands that MULTI and ATOMIC can hold.
_PART_NAMES: Final = {
    record.logged_as: kind.opcode.name
    for kind, record in COMMANDS.items()
    if isinstance(record, DataCommand)
} | {ExpireAt: vtp.Expire.opcode.name}


class KeyAudit:
    """Records the writes of one connection to audited keys."""

    def __init__(self, trail: AuditTrail, caller: Caller) -> None:
        self._trail = trail
        self._caller = caller
        # The name of the last announced command; None if no command is announced.
        self._announced_name: str | None = None
        # For each announced key without a record: its command, and `is_possible` of `announce`.
        self._announced: dict[bytes, tuple[str, bool]] = {}
        self._last: tuple[object, EventTemplate] | None = None
        # Of the submitted ATOMIC, each with the audit of its connection.
        self.authors: list[tuple[KeyAudit, WriteAuthor]] = []

    @property
    def _audited(self) -> KeyCover:
        return self._caller.services.audited_keys or KeyCover(())

    def watch(self, request: Request, decide: Callable[[Request], Action]) -> Action:
        """Return the action for a request, and record what comes of its writes."""
        writes = self._writes_of(request)
        if not writes:
            return decide(request)
        is_queued = self._caller.transaction is not None and type(request.command) is not vtp.Exec
        if self._trail.has_backlog and not is_queued:
            return Retry(request, self._call_later)
        action = UNWRITABLE if self._trail.refuses else decide(request)
        record = partial(self._record, request, writes, self._caller.login.username)
        count = sum(len(write.keys) for write in writes)
        if self.authors:
            shares = self._shares_of(writes)
            record, count = partial(self._record_shares, shares), len(shares)
        if isinstance(action, ErrorReply):
            record(time.monotonic(), action, is_refused=True)
        if not isinstance(action, Submit):
            return action
        started = time.monotonic()
        self._trail.expected_count += count

        def note(outcome: Outcome) -> None:
            self._trail.expected_count -= count
            record(started, outcome, is_refused=False)
            if action.watch is not None:
                action.watch(outcome)

        return Submit(action.command, action.payload_bytes, note)

    def announce(self, name: str, keys: Iterable[bytes], *, is_possible: bool) -> None:
        """See `ServerStatus.announce_write`."""
        if self._announced_name is None:
            # Keys are left only if the plugin has recorded its command under another name.
            self._announced.clear()
        self._announced_name = name
        for key in keys:
            if self._audited.has_all((key,)):
                # The ATOMIC of a transaction does not show which of its commands has written a key.
                is_shared = self._announced.get(key, (name,))[0] != name
                self._announced[key] = _EXEC if is_shared else name, is_possible

    def end_command(self, name: str, refusal: ErrorReply | None) -> None:
        """Record the unwritten keys of the command `name`, which has ended with `refusal`."""
        self._announced_name = None
        user, code = self._caller.login.username, None if refusal is None else refusal.code
        for key in [key for key, each in self._announced.items() if name in {each[0], _EXEC}]:
            opcode, is_possible = self._announced.pop(key)
            if code is not None or not is_possible:
                self._add(key, opcode, user, Result.NOT_APPLIED, code)

    def _shares_of(self, writes: list[Write]) -> list[_Share]:
        written = {key for write in writes for key in write.keys}
        shares: list[_Share] = [
            (audit, author, audit._caller.login.username, key)  # noqa: SLF001
            for audit, author in self.authors
            for key in sorted(written.intersection(author.keys))
        ]
        # A reload of the patterns can leave a key without an author.
        rest = sorted(written.difference(share[-1] for share in shares))
        return shares + [(self, None, self._caller.login.username, key) for key in rest]

    @staticmethod
    def _record_shares(
        shares: list[_Share], started: float, outcome: Outcome, *, is_refused: bool
    ) -> None:
        # The authors have evaluated their conditions, so the result is that of the whole ATOMIC.
        result, code = result_of(_WHOLE, outcome)
        is_conflict = isinstance(outcome, AtomicResult) and not outcome.succeeded
        if is_refused or is_conflict or result is Result.NOT_APPLIED:
            return
        latency_ms = round((time.monotonic() - started) * 1000)
        for audit, author, user, key in shares:
            name = _EXEC
            if author is not None:
                name, author.is_recorded = author.name, True
            name = audit._announced.pop(key, (name,))[0]  # noqa: SLF001
            audit._add(key, name, user, result, code, latency_ms=latency_ms)  # noqa: SLF001

    def _call_later(self, callback: Callable[[], None]) -> None:
        self._caller.services.loop.call_later(_BACKLOG_POLL_SECONDS, callback)

    def _writes_of(self, request: Request) -> list[Write]:
        command, transaction = request.command, self._caller.transaction
        # Without a login there is no user to name, and anyone could fill the log.
        if isinstance(command, InvalidPayload) or not self._caller.login.is_authenticated:
            return []
        if type(command) is vtp.Exec and transaction is not None:
            return writes_of(Exec(tuple(transaction.commands)), self._audited)
        record = record_of(type(command))
        if not isinstance(record, DataCommand):
            return []
        return writes_of(record.translate(command), self._audited)

    def _record(
        self,
        request: Request,
        writes: list[Write],
        user: str | None,
        started: float,
        outcome: Outcome,
        *,
        is_refused: bool,
    ) -> None:
        latency_ms = round((time.monotonic() - started) * 1000)
        repeat = None
        if isinstance(outcome, AtomicResult) and outcome.is_repeat:
            repeat = Result.APPLIED if outcome.succeeded else Result.NOT_APPLIED
        # One command of a plugin may write a key with several commands of its ATOMIC.
        recorded: set[bytes] = set()
        for write in writes:
            result, code = result_of(write, outcome)
            result = Result.NOT_APPLIED if is_refused else result
            opcode = self._announced_name or _name_of(request, write)
            for key in write.keys:
                name = opcode
                if self._announced_name is not None:
                    if result is Result.NOT_APPLIED or key in recorded:
                        continue
                    recorded.add(key)
                    name = self._announced.pop(key, (opcode,))[0]
                self._add(key, name, user, result, code, request.request_id, latency_ms, repeat)

    def _add(
        self,
        key: bytes,
        opcode: str,
        user: str | None,
        result: Result,
        code: str | None,
        request_id: bytes = NIL_REQUEST.bytes,
        latency_ms: int = 0,
        repeat: Result | None = None,
    ) -> None:
        # Failures are cheap to cause, and must not push changes out of the queue.
        is_failure, caller = code is not None and result is Result.NOT_APPLIED, self._caller
        is_sampled = not caller.services.settings.audit_commands or self._trail.refuses
        if (
            is_failure
            and is_sampled
            and not self._trail.sample(user, caller.address, _EVENT_TYPE, code)
        ):
            return
        # A client often repeats a write, and to encode its event takes most of the time.
        kind = key, opcode, user, result, code, repeat
        if self._last is None or self._last[0] != kind:
            self._last = kind, self._template(*kind)
        occurrence = self._last[1], wall_ms(), request_id, latency_ms
        self._trail.add(occurrence, is_admitted=result is not Result.NOT_APPLIED)

    def _template(
        self,
        key: bytes,
        opcode: str,
        user: str | None,
        result: Result,
        code: str | None,
        repeat: Result | None,
    ) -> EventTemplate:
        caller = self._caller
        details = {"key": recorded_key(key), "result": result.value, "port": caller.port_name}
        if len(key) > RECORDED_KEY_BYTES_MAX:
            details["key_bytes"] = str(len(key))
        if repeat is not None:
            details["repeat"] = repeat.value
        status = AuditStatus.OK if code is None else AuditStatus.ERROR
        return new_template(caller, _EVENT_TYPE, details, user, opcode, status, code)


def _name_of(request: Request, write: Write) -> str:
    """Return the name of a command as its client has sent it."""
    command = cast("vtp.Command", request.command)
    if isinstance(command, port_commands.ExecEach) and write.position is not None:
        return command.names[write.position]
    if isinstance(request, NamedRequest):
        return request.name
    return name_of(type(command)) if write.position is None else _PART_NAMES[type(write.command)]
