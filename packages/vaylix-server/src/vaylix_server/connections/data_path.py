"""Reads and writes of one connection: answered immediately, or in order after earlier writes.

GETs and SETs without options arrive in runs and are served as runs, if `Caller` allows that and all
their keys and values pass. Otherwise the run is split into single requests for the dispatcher.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import vaylix_protocol as vtp
from vaylix_protocol import Event, GetRun, LocalProtocolError, SetRun
from vaylix_server.commands.translate import bounded, bounded_page, readable_part, send_result
from vaylix_server.connections.fast_path import (
    GETS_PER_STEP_MAX,
    OUT_BYTES_MAX,
    fits,
    split_gets,
    split_sets,
)
from vaylix_server.connections.flow_control import (
    SESSION_WEIGHT_MAX,
    VALUE_WEIGHT,
    WEIGHT_BYTES,
    command_weight,
)
from vaylix_server.plain_requests import PlainRun
from vaylix_server.write.read_gate import ReadGate
from vaylix_server.write.run import Run
from vaylix_storage.commands import ReadPrefix

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_server.commands.actions import Read, Submit
    from vaylix_server.commands.audited import RequestAudit
    from vaylix_server.commands.caller import Caller
    from vaylix_server.connections.replies import ReplyQueue
    from vaylix_server.write.run import RunOwner

__all__ = ["DataPath"]

_NO_PREFIX: Final[tuple[bytes, ...]] = ()


class DataPath:
    """Answers reads, and gathers writes in a run until the session submits it.

    All methods that may answer raise LocalProtocolError when a reply cannot be sent at all; the
    connection has to end then.
    """

    def __init__(
        self,
        owner: RunOwner,
        caller: Caller,
        connection: vtp.Connection,
        replies: ReplyQueue,
        audit: RequestAudit | None,
    ) -> None:
        services = caller.services
        self._owner: RunOwner | None = owner
        self._caller = caller
        self._connection = connection
        self._replies = replies
        # None unless every command is recorded.
        self.audit = audit if services.settings.audit_commands else None
        self._keyspace = services.keyspace
        self._table = services.keyspace.table
        self._limits = services.limits
        self._key_bytes_max = services.limits.key_bytes_max
        self._value_bytes_max = services.limits.value_bytes_max
        self._maintenance = services.maintenance
        self._memory = services.memory
        self._metrics = services.metrics
        self._write_path = services.run_path
        self._read_gate = services.run_path.read_gate
        # The last run of the queue, while commands may still join it.
        self.run: Run | None = None
        # `SingleRequests.handle`, once the native module has seen the limits of this connection.
        self._handle_single: Callable[..., object] | None = None

    def submit_all_reads(self) -> None:
        """Answer no read at once: its path confirms it, or refuses it where another node leads."""
        self._read_gate = ReadGate()
        self._read_gate.is_open = False

    def close(self) -> None:
        """Drop the owner, since the garbage collector seldom finds the cycle."""
        self._owner = None

    def handle_gets(self, run: GetRun, now_ms: int) -> Sequence[Event]:
        """Serve as many GETs as allowed at once; return the rest."""
        cover = self._caller.fast_path_gets
        if (
            cover is None
            or self._is_audit_behind()
            or not (cover.is_everything or cover.has_all(run.keys))
            or not fits(run, self._limits)
        ):
            return run.requests()
        rest: GetRun | None = None
        # Inlined, since it runs for each GET: see `_must_wait`.
        if self._replies.waiting or not self._read_gate.is_open:
            # The last one may exceed the limit, as any other request may.
            capacity = SESSION_WEIGHT_MAX - self._replies.weight
            run, rest = split_gets(run, -(-capacity // VALUE_WEIGHT))
            self._open_run().add_gets(run)
            self._charge(VALUE_WEIGHT * len(run.keys))
            self._metrics.reads_behind_writes += len(run.keys)
        else:
            if len(run.keys) > GETS_PER_STEP_MAX:
                run, rest = split_gets(run, GETS_PER_STEP_MAX)
            self._metrics.fast_path_reads += len(run.keys)
            self._answer_gets(run, now_ms)
        self._metrics.requests += len(run.keys)
        return () if rest is None else (rest,)

    def handle_sets(self, run: SetRun) -> Sequence[Event]:
        """Add as many SETs as the session may have in flight; return the rest."""
        cover = self._caller.fast_path_sets
        if (
            cover is None
            or self._is_audit_behind()
            or not (cover.is_everything or cover.has_all(run.keys))
            or not fits(run, self._limits)
            or self._refuses_sets()
        ):
            return run.requests()
        run, rest = split_sets(run, SESSION_WEIGHT_MAX - self._replies.weight)
        run_bytes = self._open_run().add_sets(run)
        self._charge(len(run.keys) + run_bytes // WEIGHT_BYTES)
        self._metrics.requests += len(run.keys)
        return () if rest is None else (rest,)

    def handle_native(self, run: PlainRun, now_ms: int) -> Sequence[Event]:
        """Do the same for GETs and SETs that the native module has decoded."""
        # Each attribute of the native run is a lookup by name, so none is read twice.
        count, set_count = run.count, run.set_count
        if self._handle_single is None:
            single = run.single_requests(self._table, self._key_bytes_max, self._value_bytes_max)
            self._handle_single = single.handle
        if not self._may_handle(run, count, set_count):
            return cast("Sequence[Event]", run.runs())
        if set_count < count and not self._must_wait() and (not set_count or run.begins_with_get):
            count = self._answer_natively(run, count, now_ms)
            if not count:
                return ()
            if run.begins_with_get:
                # Enough output waits for now.
                return (cast("Event", run),)
        part = run.cut(SESSION_WEIGHT_MAX - self._replies.weight, VALUE_WEIGHT, WEIGHT_BYTES)
        taken = self._open_run()
        taken.add_native(part, part.count, part.set_count)
        self._charge(part.weight)
        self._metrics.reads_behind_writes += taken.count - taken.logged_count
        self._metrics.requests += taken.count
        return (cast("Event", run),) if taken.count < count else ()

    def handle_single(self, data: bytes, now_ms: int) -> bool:
        """Serve `data` if it is a single fast-path request that cannot fail; else do nothing."""
        gets, sets = self._caller.fast_path_gets, self._caller.fast_path_sets
        take = self._handle_single
        if take is None or self._replies.waiting or self._is_audit_behind():
            return False
        get_prefixes = gets.prefixes if gets is not None and self._read_gate.is_open else _NO_PREFIX
        try:
            taken = take(data, get_prefixes, _NO_PREFIX if sets is None else sets.prefixes, now_ms)
        except Exception:  # noqa: BLE001 - nothing was changed; the general path reports it.
            return False
        if isinstance(taken, bytes):
            assert self._owner is not None
            self._write_path.note_reader(self._owner)
            self._metrics.fast_path_reads += 1
            self._replies.put(taken)
            if self.audit is not None:
                self.audit.answered(PlainRun.outcomes([taken]))
        elif taken is None or self._refuses_sets():
            return False
        else:
            run = self._open_run()
            run.add_native(cast("PlainRun", taken), 1, 1)
            self._charge(1 + run.payload_bytes // WEIGHT_BYTES)
        self._metrics.requests += 1
        return True

    def _may_handle(self, run: PlainRun, count: int, set_count: int) -> bool:
        """Return whether nothing can fail for any of the requests."""
        gets, sets = self._caller.fast_path_gets, self._caller.fast_path_sets
        if self.run is not None or not run.fits(self._key_bytes_max, self._value_bytes_max):
            return False
        if self._is_audit_behind():
            return False
        if set_count:
            if sets is None or self._refuses_sets():
                return False
            if not sets.is_everything and not sets.has_all(
                run.keys_without(sets.prefixes, of_sets=True)
            ):
                return False
        return set_count == count or (
            gets is not None
            and (gets.is_everything or gets.has_all(run.keys_without(gets.prefixes, of_sets=False)))
        )

    def write(self, request_id: bytes, action: Submit) -> None:
        """Add a command that is logged and applied; its result becomes the reply."""
        command, command_bytes, run = action.command, action.payload_bytes, self._open_run()
        negotiation = self._connection.negotiation
        assert negotiation is not None
        run.add_write(request_id, bounded(command, negotiation.max_frame_bytes), command_bytes)
        run.watch(action.watch)
        self._charge(command_weight(command) + command_bytes // WEIGHT_BYTES)

    def read(self, request_id: bytes, action: Read, now_ms: int) -> None:
        """Answer a command that changes nothing."""
        command = action.command
        if isinstance(command, ReadPrefix):
            assert self._connection.negotiation is not None
            command = bounded_page(command, self._connection.negotiation.max_frame_bytes)
        if self._must_wait():
            self._metrics.reads_behind_writes += 1
            run = self._open_run()
            run.add_read(request_id, command)
            run.watch(action.watch)
            self._charge(command_weight(command))
            return
        self._metrics.fast_path_reads += 1
        assert self._owner is not None
        self._write_path.note_reader(self._owner)
        result = self._keyspace.apply((command,), now_ms, want_results=True)[0]
        if action.watch is not None:
            action.watch(result)
        shown = readable_part(result, self._caller.readable)
        frame = send_result(self._connection, self._metrics, request_id, command, shown)
        self._replies.put(frame)

    def _answer_gets(self, run: GetRun, now_ms: int) -> None:
        connection, keyspace, replies = self._connection, self._keyspace, self._replies
        ids, keys = run.request_ids, run.keys
        assert self._owner is not None
        self._write_path.note_reader(self._owner)
        if self.audit is not None:
            found = [keyspace.exists(key, now_ms) for key in keys]
            self.audit.answered([(ids[index], "GET", is_ok) for index, is_ok in enumerate(found)])
        try:
            if len(keys) != 1:
                frames = connection.send_values(ids, keyspace.values(keys, now_ms))
            elif (value := keyspace.get(keys[0], now_ms)) is None:
                frames = connection.send_not_found(ids[0])
            else:
                frames = connection.send_value(ids[0], value)
        except LocalProtocolError:
            # One of them is too large; the others are answered all the same.
            for request_id, key in zip(ids, keys, strict=True):
                value = keyspace.get(key, now_ms)
                reply = vtp.NotFound() if value is None else vtp.Value(value)
                replies.put(replies.encode(request_id, reply))
            return
        replies.out.append(frames)
        replies.out_bytes += len(frames)

    def _answer_natively(self, run: PlainRun, count: int, now_ms: int) -> int:
        """Answer the GETs that stand first of `count` requests; return how many are left."""
        assert self._owner is not None
        self._write_path.note_reader(self._owner)
        replies = self._replies
        answers = run.answer_gets(self._table, now_ms, OUT_BYTES_MAX)
        left = run.count
        count -= left
        self._metrics.fast_path_reads += count
        self._metrics.requests += count
        if self.audit is not None:
            self.audit.answered(PlainRun.outcomes(answers))
        for answer in answers:
            if isinstance(answer, bytes):
                replies.put(answer)
            else:
                replies.put(replies.encode(answer[0], vtp.Value(answer[2])))
        return left

    def _refuses_sets(self) -> bool:
        return (
            self._maintenance.is_on
            or self._memory.is_full
            or self._write_path.data_refusal is not None
        )

    def _is_audit_behind(self) -> bool:
        return self.audit is not None and not self.audit.accepts_runs

    def _must_wait(self) -> bool:
        """Return whether a read waits: for an earlier write, or for proof that this node leads."""
        return bool(self._replies.waiting) or not self._read_gate.is_open

    def _open_run(self) -> Run:
        run = self.run
        if run is None:
            assert self._owner is not None
            run = self.run = Run(self._owner, self._caller.principal)
            run.username = self._caller.username
            run.readable = self._caller.readable
            self._replies.waiting.append(run)
        elif run.native is not None:
            run.spell_out()
        return run

    def _charge(self, weight: int) -> None:
        assert self.run is not None
        self.run.weight += weight
        self._replies.weight += weight
