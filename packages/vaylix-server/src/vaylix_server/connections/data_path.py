"""Reads and writes of one connection: answered immediately, or in order after earlier writes.

They come in two forms: as a `Span` of a `RequestRun`, which is the native path, or one by one as
actions of the dispatcher.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

import vaylix_protocol as vtp
from vaylix_protocol import port_commands
from vaylix_server.commands.translate import bounded, bounded_page, readable_part
from vaylix_server.connections.admission import NativeAdmission, may_be_single_read
from vaylix_server.connections.flow_control import (
    KEPT_WEIGHT_BYTES,
    OUT_BYTES_MAX,
    SESSION_WEIGHT_MAX,
    VALUE_WEIGHT,
    VALUE_WEIGHT_BYTES,
    WEIGHT_BYTES,
    command_weight,
)
from vaylix_server.connections.large_values import LARGE_BYTES, answer_large_gets
from vaylix_server.connections.returned_values import (
    TRANSACTION_VALUE_BYTES_MAX,
    map_keys,
    returned_keys,
    stored_bytes,
)
from vaylix_server.write.not_executed import OUT_OF_MEMORY
from vaylix_server.write.run import KINDS, Run
from vaylix_storage.commands import Exec, ExecEach, MGet, ReadPrefix
from vaylix_storage.encoded import skip_command
from vaylix_storage.operations import keys_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_server.commands.actions import Read, Submit
    from vaylix_server.commands.audited import RequestAudit
    from vaylix_server.commands.caller import Caller
    from vaylix_server.connections.latency import Latency
    from vaylix_server.connections.replies import ReplyQueue
    from vaylix_server.connections.value_gate import ValueGate
    from vaylix_server.state.outcomes import Outcome
    from vaylix_server.write.run import RunOwner
    from vaylix_server.write.run_cursor import RunCursor
    from vaylix_storage.commands import Command
    from vaylix_storage.encoded import Span


_VALUE_READS: Final = (vtp.Get, vtp.MGet, vtp.Read)

# Compiled code need not look up a name that is final.
_monotonic: Final = time.monotonic


class DataPath:
    """Answers reads, and gathers writes in a run until the session submits it.

    All methods that may answer raise LocalProtocolError when a reply cannot be sent at all; the
    connection has to end then.
    """

    def __init__(
        self,
        owner: RunOwner,
        caller: Caller,
        replies: ReplyQueue,
        latency: Latency,
        audit: RequestAudit | None,
        value_gate: ValueGate,
    ) -> None:
        services = caller.services
        self._owner: RunOwner | None = owner
        self._caller = caller
        self._login = caller.login
        self._capabilities = caller.capabilities
        self._routing = caller.routing
        self._replies = replies
        self._latency = latency
        self._value_gate = value_gate
        # Set when `serve` has done nothing, since the gate is full; the session resets it.
        self.awaits_gate = False
        # None unless every command is recorded.
        self.audit = audit if services.settings.audit_commands else None
        if audit is not None and self.audit is None:
            replies.on_error = audit.note_excess
        self._admission = NativeAdmission(caller, self.audit)
        self._keyspace = services.keyspace
        self._metrics = services.metrics
        self._direct_path = services.direct_path
        self._pacer = services.write_path.pacer
        self._was_large = False
        # The last run of the queue, until the session submits it.
        self.run: Run | None = None
        # The type of the last request; not the request, which can be large.
        self.last_kind: type[object] | None = None

    def begin(self) -> None:
        """Prepare for requests, once the hello is accepted."""
        self._admission.begin(self._replies.read_bytes_max)

    def close(self) -> None:
        """Drop the owner, since the garbage collector seldom finds the cycle."""
        self._owner = None

    def admit(self, requests: RunCursor, now_ms: int) -> Span | None:
        """Return the next commands for `serve`; None if the first is one for the dispatcher."""
        span = self._admission.take(requests, self._capacity(), reads_apart=not self._must_wait())
        if span is None or self._capabilities.speaks_vtp2 or not span.each_count:
            return span
        bytes_max = TRANSACTION_VALUE_BYTES_MAX
        return span if span.limit_values(self._keyspace, now_ms, bytes_max) < bytes_max else None

    def serve(self, requests: RunCursor, span: Span, now_ms: int, started: float) -> bool:
        """Answer admitted commands, or make a run of them; return whether others are left."""
        assert self.run is None
        metrics, first = self._metrics, requests.first
        write_count = span.write_count
        if write_count or self._must_wait():
            count, weight = span.count, span.weight
            # Otherwise none of the commands returns a value, or uses a hash.
            if weight >= count - 1 + VALUE_WEIGHT:
                bytes_max = self._capacity() * VALUE_WEIGHT_BYTES
                value_bytes = span.limit_values(self._keyspace, now_ms, bytes_max)
                if value_bytes >= OUT_BYTES_MAX:
                    if self._value_gate.is_full:
                        self.awaits_gate = True
                        return True
                    self._count_values(self._open_run(started), value_bytes)
                if value_bytes >= bytes_max:
                    count, write_count, weight = span.count, span.write_count, span.weight
                weight = max(weight, value_bytes // VALUE_WEIGHT_BYTES)
            self._open_run(started).hold(span, count, write_count, requests, first)
            self._charge(max(weight, len(requests.commands) // KEPT_WEIGHT_BYTES))
            metrics.reads_behind_writes += count - write_count
            self.last_kind = KINDS[span.last_tag]
        else:
            self._note_reader()
            self._answer(requests, first, span, now_ms)
            count = span.count
            metrics.fast_path_reads += count
            self.last_kind = KINDS[span.last_tag]
            self._latency.kind, self._latency.subject = requests.name or self.last_kind, span
        self._count(count)
        if not self._capabilities.speaks_vtp2 and (each_count := span.each_count):
            self._count_parts(each_count, span.each_part_count)
        # The span may have shrunk since its admission.
        if self._admission.transaction_count and (transaction_count := span.transaction_count):
            metrics.transactions_begun += transaction_count
            self._count(transaction_count + span.queued_count)
            # MULTI and the queued commands count as answered at once.
            self._latency.kind, self._latency.subject = Exec, None
        if first + count >= requests.count:
            return False
        requests.first, requests.offset = first + count, span.end
        return True

    def _count(self, request_count: int) -> None:
        self._metrics.requests += request_count
        self._caller.request_count += request_count

    def _count_parts(self, multi_count: int, part_count: int) -> None:
        """Count the requests of `ExecEach` beside EXEC. The parts are measured with their run."""
        self._count(multi_count + part_count)
        if self.run is not None:
            self._latency.deferred_count += part_count
            self._latency.kind, self._latency.subject = vtp.Multi, None

    def answer_single_read(self, requests: RunCursor, turn: float) -> bool:
        """Do `admit` and `serve` for a new run of one read, or nothing: then return False.

        Without a pipeline their many calls into native modules cost a tenth of the rate.
        """
        if not may_be_single_read(requests):
            return False
        if self.audit is not None or self._was_large or self._must_wait():
            return False
        started, now_ms = _monotonic(), self._direct_path.read_time_in(turn)
        self._login.refresh_rights()
        try:
            answer = self._admission.execute_single_read(requests, self._keyspace, now_ms)
            if answer is None:
                return False
            tag, results = answer
            frame = requests.send_results(0, results)
        except Exception:  # noqa: BLE001 - a read can be repeated, and `serve` reports the error.
            return False
        self._note_reader()
        self._replies.put(frame)
        self._was_large = len(results) >= LARGE_BYTES
        self._metrics.fast_path_reads += 1
        self._count(1)
        self.last_kind = KINDS[tag]
        self._latency.note_all(requests.name or self.last_kind, started, 1, requests)
        return True

    def would_wait_at_gate(self, command: object) -> bool:
        """Return whether a request may add large values to a run while the gate is full.

        The size of its values is known only after its checks, which cannot be repeated.
        """
        if not self._value_gate.is_full:
            return False
        if type(command) is port_commands.ExecEach:
            return bool(returned_keys(command)) or self._uses_large_hashes(command.commands)
        if self._uses_large_hashes((command,)):
            return True
        return self._must_wait() and type(command) in _VALUE_READS

    def _uses_large_hashes(self, commands: Sequence[object]) -> bool:
        keys = [key for command in commands for key in map_keys(command)]
        return self._value_bytes(keys) >= OUT_BYTES_MAX

    def span_bytes(self, span: Span, now_ms: int) -> int:
        """Return the size of the values that a span returns; large ones shorten it."""
        return span.limit_values(self._keyspace, now_ms, OUT_BYTES_MAX)

    def read_bytes(self, command: object) -> int:
        """Return the size of the values that a request reads."""
        if not self._login.is_authenticated:
            return 0
        if isinstance(command, vtp.Get):
            return self._value_bytes((command.key,))
        if type(command) is port_commands.MapGet:
            return self._value_bytes(map_keys(command))
        if isinstance(command, (vtp.MGet, vtp.Read)) and type(command) is not port_commands.Stat:
            return self._value_bytes(command.keys)
        if isinstance(command, port_commands.ExecEach):
            return self._value_bytes(returned_keys(command))
        return 0

    def _value_bytes(self, keys: Sequence[bytes]) -> int:
        return stored_bytes(self._keyspace, keys, self._direct_path.read_time_ms())

    def write(self, request_id: bytes, action: Submit) -> None:
        """Add a command that is logged and applied; its result becomes the reply."""
        command, command_bytes, run = action.command, action.payload_bytes, self._open_run()
        run.add_write(request_id, bounded(command, self._replies.reply_bytes_max), command_bytes)
        run.watch(action.watch)
        self._charge(self._weight_of(command) + command_bytes // WEIGHT_BYTES)

    def read(self, request_id: bytes, action: Read, now_ms: int) -> None:
        """Answer a command that changes nothing."""
        command, replies = action.command, self._replies
        if isinstance(command, ReadPrefix):
            command = bounded_page(command, replies.reply_bytes_max)
        if self._must_wait():
            self._metrics.reads_behind_writes += 1
            run = self._open_run()
            run.add_read(request_id, command)
            run.watch(action.watch)
            self._charge(self._weight_of(command))
            return
        self._metrics.fast_path_reads += 1
        self._note_reader()
        result = self._keyspace.apply((command,), action.time_ms or now_ms, want_results=True)[0]
        if action.watch is not None:
            action.watch(result)
        replies.put_result(
            request_id, command, readable_part(command, result, self._login.readable)
        )

    def _answer(self, source: RunCursor, first: int, span: Span, now_ms: int) -> None:
        """Answer reads; the span shrinks to those whose replies are enough for one write."""
        keyspace, replies = self._keyspace, self._replies
        if self._was_large and answer_large_gets(keyspace, replies, source, first, span, now_ms):
            return
        results: bytes | Sequence[Outcome]
        try:
            results = span.execute(keyspace, now_ms, OUT_BYTES_MAX)
        except MemoryError:
            results = [OUT_OF_MEMORY] * span.count
        replies.put_results(source, first, span, results)
        if self.audit is not None:
            self.audit.answered(source.request_ids(first, span.count), results, None)
        else:
            self._was_large = len(results) >= LARGE_BYTES

    def _capacity(self) -> int:
        """Return the weight that is left. The last command may exceed it, as any request may."""
        return max(1, SESSION_WEIGHT_MAX - self._replies.weight)

    def _weight_of(self, command: Command) -> int:
        """Return the weight of a command of the open run, and count its parts and large values."""
        weight, value_bytes = command_weight(command), 0
        keys: Sequence[bytes] = map_keys(command)
        if type(command) is ExecEach:
            self._latency.deferred_count += len(command.commands)
            keys = [key for part in command.commands for key in _copied_keys(part)]
        elif VALUE_WEIGHT <= weight < SESSION_WEIGHT_MAX or type(command) is MGet:
            keys = keys or keys_of(command)
        if keys:
            value_bytes = self._value_bytes(keys)
        if value_bytes >= OUT_BYTES_MAX:
            self._count_values(self._open_run(), value_bytes)
        return max(weight, value_bytes // VALUE_WEIGHT_BYTES)

    def _count_values(self, run: Run, value_bytes: int) -> None:
        run.value_bytes += value_bytes
        self._value_gate.add(value_bytes)

    def _note_reader(self) -> None:
        assert self._owner is not None
        self._pacer.note_reader(self._owner)

    def _must_wait(self) -> bool:
        """Return whether a read waits: for an earlier write, or for proof that this node leads."""
        return bool(self._replies.waiting) or not self._routing.path.read_gate.is_open

    def _open_run(self, started: float = 0.0) -> Run:
        run = self.run
        if run is None:
            assert self._owner is not None
            run = self.run = Run(self._owner, self._login.principal, started)
            run.username = self._login.username
            run.readable = self._login.readable
            self._replies.waiting.append(run)
        assert run.cursor is None, "a native run takes no further command"
        return run

    def _charge(self, weight: int) -> None:
        assert self.run is not None
        self.run.weight += weight
        self._replies.weight += weight


def _copied_keys(part: Command) -> Sequence[bytes]:
    return map_keys(part) or (keys_of(part) if command_weight(part) >= VALUE_WEIGHT else ())


def first_as_requests(run: RunCursor) -> list[object]:
    """Return the next command of a run as requests for the dispatcher, then the rest of the run."""
    events: list[object] = list(run.requests(run.first))
    if run.first + 1 < run.count:
        run.first, run.offset = run.first + 1, skip_command(run.commands, run.offset)
        events.append(run)
    return events
