"""The replies of one connection, in the order of its requests.

Some replies are known at once, others only when a write is durable. `waiting` holds all replies
from the first unanswered write on:

    [run, frame, frame, run]      a run waits for its results, a frame is ready

Replies before the first run are in `out`, which is written once per callback of the loop. A run is
settled when it is the first; its replies and the frames after it go to `out`, up to the next run.

A reply that is larger than the client takes becomes an error, SRV-013. Where even that is too large
the connection ends, behind the replies before it. From then on, and once the connection is lost,
the queue is *muted*: runs that were submitted are settled all the same, but nothing is sent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from vaylix_protocol import ErrorCode, ErrorReply, LocalProtocolError, error_reply
from vaylix_server.commands.translate import readable_part, send_result, value_bytes_max_of
from vaylix_server.connections.flow_control import frame_weight
from vaylix_server.write.not_executed import OUT_OF_ORDER
from vaylix_storage import Answer
from vaylix_storage.commands import Atomic, Exec, Get, Read, ReadPrefix
from vaylix_storage.operations import is_write

if TYPE_CHECKING:
    from collections.abc import Sequence

    from vaylix_protocol import Connection, Reply
    from vaylix_server.state.machine import Outcome
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.write.run import Run
    from vaylix_storage import Keyspace

__all__ = ["ReplyQueue"]

_NOT_LEADING: Final = error_reply(ErrorCode.NOT_LEADER)
_IN_DOUBT: Final = ErrorReply(
    ErrorCode.ACK_TIMEOUT.code,
    ErrorCode.ACK_TIMEOUT.title,
    "the leader has changed; whether the transaction was executed is not known",
)
# Constants, since the enum would be searched for each reply.
_OK: Final = Answer.OK
_NOT_FOUND: Final = Answer.NOT_FOUND


class ReplyQueue:
    """Orders runs and encoded replies by their requests."""

    def __init__(self, connection: Connection, keyspace: Keyspace, metrics: Metrics) -> None:
        self._connection = connection
        self._keyspace = keyspace
        self._metrics = metrics
        # A list is quicker than a deque when compiled, and the weight keeps it short.
        self.waiting: list[Run | bytes] = []
        # Weight of the unanswered requests and the frames after them; see `flow_control`.
        self.weight = 0
        self.out: list[bytes] = []
        self.out_bytes = 0
        self.is_muted = False

    def put(self, frame: bytes) -> None:
        """Add an encoded reply after all earlier ones."""
        if not self.waiting:
            self.out.append(frame)
            self.out_bytes += len(frame)
            return
        self.waiting.append(frame)
        self.weight += frame_weight(frame)

    def encode(self, request_id: bytes, reply: Reply) -> bytes:
        """Return the bytes of a reply; LocalProtocolError when not even SRV-013 fits."""
        if isinstance(reply, ErrorReply):
            self._metrics.error_replies += 1
        try:
            return self._connection.send_reply(request_id, reply)
        except LocalProtocolError as error:
            if isinstance(reply, ErrorReply):
                raise
            self._metrics.error_replies += 1
            quota = ErrorCode.QUOTA_EXCEEDED
            too_large = ErrorReply(quota.code, quota.title, f"no reply: {error.message}")
            return self._connection.send_reply(request_id, too_large)

    def pop_out(self) -> bytes:
        """Return the bytes that can be sent, and empty `out`."""
        out = self.out
        data = out[0] if len(out) == 1 else b"".join(out)
        out.clear()
        self.out_bytes = 0
        return data

    def settle(self, run: Run, results: Sequence[Outcome]) -> None:
        """Encode the replies of the first run, and release the frames after it.

        LocalProtocolError when one of them is too large: the connection has to end.
        """
        self._leave(run)
        if self.is_muted:
            return
        if run.native is not None:
            self._settle_native(cast("list[Outcome]", results))
        elif len(results) == 1 and results[0] is _OK:
            self.out.append(self._connection.send_ok(run.request_ids[0]))
        elif results.count(_OK) == len(results):
            self.out.append(self._connection.send_oks(run.request_ids))
        else:
            self._settle_each(run, results)
        self._move_ready_frames()

    def _settle_each(self, run: Run, results: Sequence[Outcome]) -> None:
        connection = self._connection
        value_bytes_max = value_bytes_max_of(connection)
        parts = zip(run.request_ids, run.commands, results, strict=True)
        try:
            for request_id, command, result in parts:
                # The usual results of GETs and SETs, at a fifth of the cost of the general case.
                if type(result) is bytes and len(result) <= value_bytes_max:
                    frame = connection.send_value(request_id, result)
                elif result is _OK:
                    frame = connection.send_ok(request_id)
                elif result is _NOT_FOUND:
                    frame = connection.send_not_found(request_id)
                else:
                    shown = readable_part(result, run.readable)
                    frame = send_result(connection, self._metrics, request_id, command, shown)
                self.out.append(frame)
        except LocalProtocolError:
            self.is_muted = True
            raise

    def _settle_native(self, answers: list[Outcome]) -> None:
        try:
            for answer in answers:
                if isinstance(answer, bytes):
                    self.out.append(answer)
                    continue
                request_id, key, value = cast("tuple[bytes, bytes, bytes]", answer)
                get = Get(key)
                self.out.append(
                    send_result(self._connection, self._metrics, request_id, get, value)
                )
        except LocalProtocolError:
            self.is_muted = True
            raise

    def note_gap(self) -> None:
        """Mark the runs that wait: the first of them has failed."""
        for waiting in reversed(self.waiting):
            if not isinstance(waiting, bytes):
                if waiting.is_behind_gap:
                    return
                waiting.is_behind_gap = True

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
            self.out.append(frame)
