"""The open FOLLOWs of a server, which get the history as it grows.

1. The live members of a key or prefix share a topic, whose records are encoded once. A member that
   is behind reads the history by itself. If that no longer reaches back, the member is *reset*.
2. A reset lists the keys in pages. Each page is read at the end of the history, between the
   changes, so the client's merge of both is of one moment.
3. Nothing is queued for a client that does not read. Its members fall behind.
4. A stream begins after a confirmation that this node is current. All streams end with SRV-037 if
   the periodic ones fail. Only committed changes are sent, so a delay is the only harm meanwhile.
5. A *beat* tells a stream whose members are all live the present cursor.
6. Rights are checked before the history is read, so nothing is sent that follows their loss.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import OrderedDict
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Final

from vaylix_protocol import ErrorCode, ErrorReply
from vaylix_protocol.follow import (
    BEAT_SECONDS,
    RESET_RECORD,
    Cursor,
    current_record,
    refused_record,
)
from vaylix_server.streams.sender import Sender, push
from vaylix_server.streams.topics import STEP_BYTES, Topic, Topics, list_page

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_protocol import Reply
    from vaylix_server.state.history import Position
    from vaylix_server.state.machine import StateMachine
    from vaylix_server.streams.stream import Member, Stream
    from vaylix_server.telemetry.metrics import Metrics
    from vaylix_server.waits.confirmations import Confirmations
    from vaylix_server.waits.index_builder import IndexBuilder
    from vaylix_server.write.read_barrier import Confirmation


# Of all streams; each takes about a KiB. Not Final: tests lower it.
SUBSCRIPTIONS_MAX = 250_000
# Accepted beyond the bound, so that large watchers cannot keep out all others.
_FEW_SUBSCRIPTIONS: Final = 4
_SLICE_SECONDS: Final = 0.002
# After sending, the next changes gather for this multiple of the time that it took.
_PAUSE_FACTOR: Final = 4
_PAUSE_SECONDS_MIN: Final = 0.001
_PAUSE_SECONDS_MAX: Final = 0.05
_POLL_MS: Final = 100
# What all live members get in one round, beyond the last update.
_LIVE_BYTES: Final = 4 * STEP_BYTES


class Hub:
    """For the loop's thread only. `source` identifies the data whose history this is."""

    def __init__(
        self,
        machine: StateMachine,
        confirmations: Confirmations,
        index: IndexBuilder,
        metrics: Metrics,
        source: Callable[[], int],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        history = machine.history
        assert history is not None
        self._keyspace = machine.keyspace
        self._access = machine.access
        self._history = history
        self._confirmations = confirmations
        confirmations.listeners.append(self._on_confirmation)
        self._index = index
        self._metrics = metrics
        self._source = source
        self._streams: dict[Stream, None] = {}
        # The streams that have not begun, with the number of the confirmation that they wait for.
        self._unconfirmed: dict[Stream, int] = {}
        self._member_count = 0
        self._live: Topics[Member] = Topics(machine.keyspace, history, history.end)
        # The members that are behind: those that can go on, and those that wait for the index.
        self._behind: OrderedDict[Member, None] = OrderedDict()
        self._unindexed: dict[Member, None] = {}
        self._sender = Sender(self._fall_behind)
        self._access_revision = machine.access.revision
        self._is_beat_due = self._awaits_index = False
        self._beat_at = 0.0
        # The `total_bytes` of the history at the last beat, and at the last reading.
        self._beat_bytes = self._read_bytes = 0
        # Whether the last reading for the live members has stopped before the end.
        self._lags = False
        self._is_scheduled = False
        self._pause: asyncio.Handle | None = None

    def refusal(self, subscription_count: int) -> ErrorReply | None:
        """Return why there is no memory for a further stream, None if there is."""
        has_room = self._member_count + subscription_count <= SUBSCRIPTIONS_MAX
        if has_room or subscription_count <= _FEW_SUBSCRIPTIONS:
            return None
        return ErrorCode.QUOTA_EXCEEDED.reply(
            f"this server would follow more than {SUBSCRIPTIONS_MAX} keys and prefixes; follow at "
            f"most {_FEW_SUBSCRIPTIONS}, a prefix instead of its keys, or on another node"
        )

    def open(self, stream: Stream, answer: Callable[[Reply | Exception], None]) -> Stream:
        """Open a stream; `answer` is called later."""
        stream.answer, stream.on_close = answer, self._close
        stream.resume = partial(self._resume, stream)
        self._streams[stream] = None
        self._unconfirmed[stream] = self._confirmations.ask()
        self._member_count += len(stream.members)
        self._metrics.streams_open = len(self._streams)
        self._history.on_change = self._on_change
        return stream

    def _close(self, stream: Stream) -> None:
        for member in list(stream.members):
            self._drop(member)
        del self._streams[stream]
        self._unconfirmed.pop(stream, None)
        self._metrics.streams_open = len(self._streams)
        if not self._streams:
            self._history.on_change = None

    def poll(self) -> None:
        """Do periodic work; called at each tick of the housekeeping."""
        if not self._streams:
            return
        confirmations, due_count = self._confirmations, self._keyspace.table.due_count
        if self._is_time_for_beat():
            confirmations.ask()
        confirmations.poll()
        # The clock of this node decides when to ask, never whether a key has expired.
        now_ms = confirmations.time_ms + int((self._loop.time() - confirmations.time_at) * 1000)
        recorded_count = due_count(self._history.time_ms)
        if due_count(now_ms + _POLL_MS) > recorded_count:
            ms = bisect_right(range(now_ms, now_ms + _POLL_MS), recorded_count, key=due_count)
            self._loop.call_later((ms + 1) / 1000, confirmations.ask)

    def _on_confirmation(self, number: int, confirmation: Confirmation) -> None:
        if not self._streams:
            return
        waiting = [each for each, needed in self._unconfirmed.items() if needed <= number]
        if isinstance(confirmation, ErrorReply):
            # A failure during a handover must end only the streams that need this confirmation.
            for stream in list(self._streams) if self._confirmations.is_overdue() else waiting:
                stream.finish(confirmation)
            return
        self._history.advance(self._confirmations.time_ms)
        for stream in waiting:
            del self._unconfirmed[stream]
            self._behind.update(stream.members)
            self._check_rights(stream)
        self._is_beat_due |= self._is_time_for_beat()
        if waiting or self._is_beat_due:
            self._schedule()

    def _is_time_for_beat(self) -> bool:
        return self._loop.time() >= self._beat_at + 0.9 * BEAT_SECONDS

    def _on_change(self) -> None:
        history = self._history
        # A pause must not cost the live members their changes.
        if self._pause is None or history.total_bytes - self._read_bytes > history.size_bytes // 8:
            self._schedule()

    def _schedule(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._work)

    def _work(self) -> None:
        """Do one slice. The history is read only when all that was read before is sent."""
        self._is_scheduled, self._pause = False, None
        sender = self._sender
        try:
            is_read = sender.is_idle and self._collect(monotonic() + _SLICE_SECONDS)
            sender.send(monotonic() + _SLICE_SECONDS)
        except Exception as error:  # noqa: BLE001 - a defect, or no memory: it must not be a gap.
            for stream in list(self._streams):
                stream.finish(error)
            return
        if not sender.is_idle or self._behind or self._is_beat_due:
            self._schedule()
            return
        pause = min(_PAUSE_FACTOR * sender.take_seconds(), _PAUSE_SECONDS_MAX)
        if pause >= _PAUSE_SECONDS_MIN and not (self._lags or self._is_scheduled):
            self._pause = self._loop.call_later(pause, self._work)
        elif not is_read:
            self._schedule()

    def _collect(self, deadline: float) -> bool:
        """Give the streams their next records; return whether the live ones have had all."""
        history = self._history
        if self._access_revision != self._access.revision:
            self._access_revision = self._access.revision
            for stream in [each for each in self._streams if each not in self._unconfirmed]:
                self._check_rights(stream)
        history.seal()
        self._read_live(deadline)
        # Early if many other keys change, since a client with an old cursor would need a reset.
        if self._is_beat_due or history.total_bytes - self._beat_bytes > history.size_bytes // 4:
            self._beat()
        deadline = monotonic() + _SLICE_SECONDS
        while self._behind and monotonic() < deadline:
            self._advance(self._behind.popitem(last=False)[0], deadline)
        return not self._lags

    def _read_live(self, deadline: float) -> None:
        live, history = self._live, self._history
        self._lags = not live.read(lambda: monotonic() < deadline, _LIVE_BYTES)
        self._read_bytes = history.total_bytes
        is_lost, fresh = live.position is None, live.take_fresh()
        for topic in live.all() if is_lost else [each for each in fresh if each.is_lost]:
            for member in list(topic.members):
                self._leave(member)
                member.position, self._behind[member] = None, None
        if is_lost:
            live.position, self._lags = history.end, False
        # Renewals cause no send.
        for topic in [each for each in fresh if each.is_due]:
            self._flush(topic)

    def _flush(self, topic: Topic[Member]) -> None:
        if records := self._live.take(topic):
            self._sender.deliver(records, topic.since, list(topic.members))

    def _beat(self) -> None:
        position = self._live.position
        assert position is not None
        self._beat_at, self._beat_bytes = self._loop.time(), self._history.total_bytes
        for topic in list(self._live.filled):
            self._flush(topic)
        streams = [each for each in self._streams if each not in self._unconfirmed]
        self._sender.beat(self._current(position), streams)
        self._is_beat_due = False

    def _current(self, position: Position) -> bytes:
        return current_record(Cursor(self._source(), *position))

    def _check_rights(self, stream: Stream) -> None:
        for member in list(stream.members):
            if (refusal := stream.refusal(member.wish)) is not None:
                self._refuse(member, refusal)

    def _refuse(self, member: Member, refusal: ErrorReply) -> None:
        if member in member.stream.members:
            self._drop(member)
            push(member, [refused_record(refusal)])

    def _advance(self, member: Member, deadline: float) -> None:
        """Take one step with a member that is behind."""
        history, stream, after = self._history, member.stream, member.unchecked
        if after is not None and after.source == self._source():
            position = after.revision, after.time_ms
            member.position = position if history.has(position) else None
        member.unchecked, before = None, (member.position, member.unlisted)
        if stream.outlet.delays_push(member.step_bytes, stream.resume):
            stream.delayed.append(member)
            return
        records = self._read_alone(member, deadline)
        needs_page = member.position == history.end and member.unlisted is not None
        if needs_page and member.wish.is_prefix and not self._index.is_ready:
            self._push_step(member, records)
            self._await_index(member)
            return
        if needs_page and member.unlisted is not None:
            page, member.unlisted = list_page(
                self._keyspace, member.wish, member.unlisted, history.time_ms
            )
            records += page
        member.step_bytes = sum(map(len, records))
        if stream.outlet.delays_push(member.step_bytes, stream.resume):
            member.position, member.unlisted = before
            stream.delayed.append(member)
            return
        member.step_bytes = 0
        is_current = member.position == history.end and member.unlisted is None
        if is_current:
            records.append(self._current(history.end))
        if is_current and not self._lags:
            self._join(member)
        else:
            self._behind[member] = None
        self._push_step(member, records)

    def _push_step(self, member: Member, records: list[bytes]) -> None:
        self._metrics.stream_resets += member.has_cursor and records[:1] == [RESET_RECORD]
        member.has_cursor = True
        push(member, records)

    def _read_alone(self, member: Member, deadline: float) -> list[bytes]:
        """Return the next records of a member that is behind, or its reset."""
        history, wish = self._history, member.wish
        if member.position is not None:
            topics: Topics[Member] = Topics(self._keyspace, history, member.position)
            topic = topics.topic_of(wish)
            topics.read(lambda: monotonic() < deadline, STEP_BYTES)
            member.position = topics.position
            if member.position is not None and not topic.is_lost:
                return topic.records
        member.position, member.unlisted = history.end, wish.name if wish.lists else None
        return [RESET_RECORD]

    def _await_index(self, member: Member) -> None:
        if (refusal := self._index.refusal()) is not None:
            self._refuse(member, refusal)
        elif member in member.stream.members:
            self._unindexed[member] = None
            if not self._awaits_index:
                self._awaits_index = True
                self._index.when_ready(self._on_index)

    def _on_index(self) -> None:
        self._behind.update(self._unindexed)
        self._unindexed, self._awaits_index = {}, False
        self._schedule()

    def _resume(self, stream: Stream) -> None:
        delayed, stream.delayed = stream.delayed, []
        self._behind.update((each, None) for each in delayed if each in stream.members)
        self._schedule()

    def _fall_behind(self, member: Member, position: Position) -> None:
        self._leave(member)
        member.position = position
        member.stream.delayed.append(member)

    def _join(self, member: Member) -> None:
        topic = self._live.topic_of(member.wish)
        # The new member has read the renewals that the topic holds back.
        self._flush(topic)
        topic.members[member], member.topic = None, topic
        member.stream.live_count += 1

    def _leave(self, member: Member) -> None:
        topic, member.topic = member.topic, None
        if topic is not None:
            member.stream.live_count -= 1
            self._live.leave(member.wish, member, topic)

    def _drop(self, member: Member) -> None:
        self._leave(member)
        self._behind.pop(member, None)
        self._unindexed.pop(member, None)
        del member.stream.members[member]
        self._member_count -= 1
