"""The replies of one connection, in the order of its requests.

Some replies are known at once, others only when a write is durable. `waiting` holds all replies
from the first unanswered write on:

    [run, frame, frame, run]      a run waits for its results, a frame is ready

Replies before the first run can be sent, which happens once per callback of the loop. A run is
settled when it is the first; its replies and the frames after it can be sent, up to the next run.

A reply that is larger than the client takes becomes an error, SRV-013. Where even that is too large
the connection ends, behind the replies before it. From then on, and once the connection is lost,
the queue is *muted*: runs that were submitted are settled all the same, but nothing is sent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode, ErrorReply, ExecResults, LocalProtocolError, error_reply
from vaylix_server.commands.kinds import without_kinds
from vaylix_server.commands.translate import counted_reply, readable_part
from vaylix_server.connections.flow_control import frame_weight
from vaylix_server.write.not_executed import OUT_OF_ORDER
from vaylix_storage.commands import Atomic, Bounded, Exec, Read, ReadPrefix
from vaylix_storage.operations import is_write

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_protocol import Reply
    from vaylix_server.connections.codec import SessionCodec
    from vaylix_server.state.outcomes import Outcome
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.write.run import Run
    from vaylix_server.write.run_cursor import RunCursor
    from vaylix_storage import Keyspace
    from vaylix_storage.commands import Command
    from vaylix_storage.encoded import Span


_NOT_LEADING: Final = error_reply(ErrorCode.NOT_LEADER)
_IN_DOUBT: Final = ErrorCode.ACK_TIMEOUT.reply(
    "the leader has changed; whether the transaction was executed is not known",
)


class ReplyQueue:
    """Orders runs and encoded replies by their requests."""

    def __init__(self, codec: SessionCodec, keyspace: Keyspace, metrics: Metrics) -> None:
        self._codec = codec
        self._keyspace = keyspace
        self._metrics = metrics
        # A list is quicker than a deque when compiled, and the weight keeps it short.
        self.waiting: list[Run | bytes] = []
        # Weight of the unanswered requests and the frames after them; see `flow_control`.
        self.weight = 0
        # What can be sent. Mostly that is one frame, which then needs no list.
        self._out = b""
        self._more_out: list[bytes | memoryview] = []
        self._has_views = False
        self.out_bytes = 0
        self.is_muted = False
        # The largest payload of a reply; set with the hello.
        self.reply_bytes_max = 0
        # The same for a read, which no frame limits on the port of a plugin.
        self.read_bytes_max = 0
        self.shows_kinds = False
        self.is_export: Callable[[], bool] | None = None
        # Gets each command whose result is an error, or may hold one, and its reply.
        self.on_error: Callable[[Command, Reply], None] | None = None

    def put(self, frame: bytes) -> None:
        """Add an encoded reply after all earlier ones."""
        if not self.waiting:
            self._put_out(frame)
            return
        self.waiting.append(frame)
        self.weight += frame_weight(frame)

    def _put_out(self, frame: bytes) -> None:
        if self.out_bytes:
            self._more_out.append(frame)
        else:
            self._out = frame
        self.out_bytes += len(frame)

    def put_parts(self, parts: list[bytes | memoryview]) -> None:
        """Add replies in parts, which are not to be joined. No run may be waiting."""
        for part in parts:
            self._more_out.append(part)
            self.out_bytes += len(part)
            self._has_views = True

    def put_result(self, request_id: bytes, command: Command, result: Outcome) -> None:
        """Add the reply to a command; LocalProtocolError when not even SRV-013 fits."""
        self.put(self._codec.send_reply(request_id, self._reply_to(command, result)))

    def put_results(
        self, source: RunCursor, first: int, span: Span, results: bytes | Sequence[Outcome]
    ) -> None:
        """Add the replies to commands of the native path."""
        if isinstance(results, bytes):
            self.put(self._encode_natively(source, first, span, results))
            return
        for position, command in enumerate(span.commands()):
            reply = self._reply_to(command, results[position])
            self.put(source.send_reply(first + position, reply))

    def _encode_natively(self, source: RunCursor, first: int, span: Span, results: bytes) -> bytes:
        self._metrics.transactions_committed += span.transaction_count
        self._metrics.atomic_conflicts += span.conflict_count
        return source.send_results(first, results)

    def _reply_to(self, command: Command, result: Outcome) -> Reply:
        reply = counted_reply(self._metrics, command, result, self.read_bytes_max)
        if not self.shows_kinds and type(command) in (Read, ReadPrefix, Atomic, Bounded):
            reply = without_kinds(command, reply, self.is_export)
        if self.on_error is not None and type(reply) in (ErrorReply, ExecResults):
            self.on_error(command, reply)
        return reply

    def encode(self, request_id: bytes, reply: Reply) -> bytes:
        """Return the bytes of a reply; LocalProtocolError when not even SRV-013 fits."""
        if isinstance(reply, ErrorReply):
            self._metrics.count_error(reply.code)
        try:
            return self._codec.send_reply(request_id, reply)
        except LocalProtocolError as error:
            if isinstance(reply, ErrorReply):
                raise
            quota = ErrorCode.QUOTA_EXCEEDED
            self._metrics.count_error(quota.code)
            too_large = ErrorReply(quota.code, quota.title, f"no reply: {error.message}")
            return self._codec.send_reply(request_id, too_large)

    def pop_out(self) -> bytes | list[bytes | memoryview]:
        """Return the bytes that can be sent, and forget them."""
        data, self._out, self.out_bytes = self._out, b"", 0
        if not self._more_out:
            return data
        parts: list[bytes | memoryview] = [data, *self._more_out]
        has_views, self._has_views, self._more_out = self._has_views, False, []
        return parts if has_views else b"".join(parts)

    def settle(self, run: Run, results: Sequence[Outcome]) -> None:
        """Encode the replies of the first run, and release the frames after it.

        After an exception, such as LocalProtocolError for a reply that is too large, the connection
        has to end.
        """
        self._leave(run)
        if self.is_muted:
            return
        cursor, span = run.cursor, run.span
        try:
            if cursor is not None and span is not None and run.encoded_results:
                self._put_out(self._encode_natively(cursor, run.first, span, run.encoded_results))
            else:
                self._settle_each(run, results)
        except Exception:
            self.is_muted = True
            raise
        self._move_ready_frames()

    def _settle_each(self, run: Run, results: Sequence[Outcome]) -> None:
        run.spell_out()
        cursor = run.cursor
        for position, command in enumerate(run.commands):
            reply = self._reply_to(command, readable_part(command, results[position], run.readable))
            if cursor is None:
                self._put_out(self._codec.send_reply(run.request_ids[position], reply))
            else:
                self._put_out(cursor.send_reply(run.first + position, reply))

    def abort_pipeline(self) -> None:
        """Mark the runs that wait: the first of them has failed."""
        for waiting in reversed(self.waiting):
            if not isinstance(waiting, bytes):
                if waiting.is_pipeline_aborted:
                    return
                waiting.is_pipeline_aborted = True

    def outcomes_of_failure(self, run: Run, reply: ErrorReply, now_ms: int) -> list[Outcome]:
        """Return the same error for every write of a run, and the results of the reads in between.

        A node that does not lead any more answers no reads that it took as the leader. SRV-037
        would say that a transaction is still open, which was taken from its session.
        """
        run.spell_out()
        outcomes: list[Outcome] = []
        for command in run.commands:
            if isinstance(command, Exec) and reply.code == _NOT_LEADING.code:
                outcomes.append(_IN_DOUBT)
            elif is_write(command) or reply.code == _NOT_LEADING.code or self.is_muted:
                outcomes.append(reply)
            elif run.is_served:
                # Nothing has confirmed the state in memory.
                outcomes.append(OUT_OF_ORDER)
            elif reply.code == _IN_DOUBT.code:
                outcomes.append(_NOT_LEADING)
            elif isinstance(command, (Read, ReadPrefix, Atomic)):
                # These are linearizable, and nothing has confirmed the state in memory.
                outcomes.append(reply)
            else:
                outcomes.append(self._keyspace.apply((command,), now_ms, want_results=True)[0])
        return outcomes

    def _leave(self, run: Run) -> None:
        head = self.waiting.pop(0)
        while isinstance(head, bytes):
            # Ready frames are left at the head of a muted queue only.
            assert self.is_muted
            head = self.waiting.pop(0)
        assert head is run, "runs are settled in the order of their submission"
        self.weight -= run.weight
        assert self.weight >= 0

    def _move_ready_frames(self) -> None:
        while self.waiting and isinstance(self.waiting[0], bytes) and not self.is_muted:
            frame = self.waiting.pop(0)
            assert isinstance(frame, bytes)
            self.weight -= frame_weight(frame)
            self._put_out(frame)
