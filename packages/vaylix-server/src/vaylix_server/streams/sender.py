"""Sends the records of one round to their streams, in slices."""

from __future__ import annotations

from collections import deque
from time import monotonic
from typing import TYPE_CHECKING, Final, NamedTuple

from vaylix_protocol.follow import BEAT_SECONDS, EVERY_POSITION, part_frames
from vaylix_server.limits.throttle import LARGE_BYTES
from vaylix_server.vtp2 import send_nonblocking

if TYPE_CHECKING:
    from collections.abc import Callable

    from vaylix_server.state.history import Position
    from vaylix_server.streams.stream import Member, Stream


# A stream with one cursor needs no beat if it has got a change this recently, since the last beat.
_RECENT_SECONDS: Final = BEAT_SECONDS / 3


class _Delivery(NamedTuple):
    """The records of a topic from behind `since`, and the members that still lack them."""

    records: list[bytes]
    size_bytes: int
    since: Position
    members: list[Member]
    # By the form of a member.
    frames: dict[int, bytes]


class Sender:
    """`fall_behind` gets each member whose connection takes no more, with its position."""

    def __init__(self, fall_behind: Callable[[Member, Position], None]) -> None:
        self._fall_behind = fall_behind
        self._deliveries: deque[_Delivery] = deque()
        # The streams that still lack the beat. They get it after the deliveries.
        self._unbeaten: list[Stream] = []
        self._beat = self._empty_beat = b""
        self._beat_at = self._recent_from = self._seconds = 0.0

    @property
    def is_idle(self) -> bool:
        """Whether all is sent."""
        return not (self._deliveries or self._unbeaten)

    def deliver(self, records: list[bytes], since: Position, members: list[Member]) -> None:
        """Queue records for live members; at most once for each in a round."""
        self._deliveries.append(_Delivery(records, sum(map(len, records)), since, members, {}))

    def beat(self, record: bytes, streams: list[Stream]) -> None:
        """Queue a beat. A stream with a member that is behind gets it without the cursor."""
        now = monotonic()
        self._unbeaten, self._recent_from = streams, max(self._beat_at, now - _RECENT_SECONDS)
        self._beat_at = now
        self._beat = part_frames(record, EVERY_POSITION, LARGE_BYTES)
        self._empty_beat = part_frames(b"", EVERY_POSITION, LARGE_BYTES)

    def take_seconds(self) -> float:
        """Return how long the sends since the last call have taken."""
        seconds, self._seconds = self._seconds, 0.0
        return seconds

    def send(self, deadline: float) -> None:
        """Send until about that time."""
        deliveries, began = self._deliveries, monotonic()
        while deliveries and monotonic() < deadline:
            self._send_some(deliveries[0], began)
            if not deliveries[0].members:
                deliveries.popleft()
        self._seconds += monotonic() - began
        while self._unbeaten and not deliveries and monotonic() < deadline:
            stream = self._unbeaten.pop()
            is_recent = len(stream.members) == 1 and stream.sent_at > self._recent_from
            if stream.answer is not None and not (is_recent or _is_delayed(stream, 0)):
                is_live = stream.live_count == len(stream.members)
                _write(stream, self._beat if is_live else self._empty_beat)

    def _send_some(self, delivery: _Delivery, now: float) -> None:
        members, size_bytes, frames_of = delivery.members, delivery.size_bytes, delivery.frames
        for _ in range(min(len(members), 1 + LARGE_BYTES // (2048 + size_bytes))):
            member = members.pop()
            stream = member.stream
            if member.topic is None:
                continue
            if _is_delayed(stream, size_bytes):
                self._fall_behind(member, delivery.since)
                continue
            if (frames := frames_of.get(member.form)) is None:
                if size_bytes >= LARGE_BYTES:
                    frames_of.clear()
                frames = frames_of[member.form] = _frames(member, delivery.records)
            stream.sent_at = now
            _write(stream, frames)


def push(member: Member, records: list[bytes]) -> None:
    """Send records to one member at once, unless its stream has ended."""
    if member.stream.answer is not None:
        # Also without records, since that returns the permit of the throttle.
        frames = _frames(member, records) if records else b""
        member.stream.descriptor = member.stream.outlet.push(frames)


def _frames(member: Member, records: list[bytes]) -> bytes:
    return part_frames(b"".join(records), member.number, member.stream.payload_bytes_max)


def _is_delayed(stream: Stream, size_bytes: int) -> bool:
    may_wait = stream.descriptor < 0 or size_bytes >= LARGE_BYTES
    return may_wait and stream.outlet.delays_push(size_bytes, stream.resume)


def _write(stream: Stream, frames: bytes) -> None:
    sent = 0
    if stream.descriptor >= 0 and send_nonblocking is not None and len(frames) < LARGE_BYTES:
        sent = send_nonblocking(stream.descriptor, frames)
    if sent < len(frames):
        stream.descriptor = stream.outlet.push(frames[sent:])
