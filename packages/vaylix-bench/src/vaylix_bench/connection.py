"""One connection that sends encoded pipelines and counts their replies."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final, cast

from vaylix_bench.wires import RespWire, Vtp2Wire
from vaylix_client.hints import TLS_HINT
from vaylix_protocol import ErrorCode

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from vaylix_bench.plan import Target
    from vaylix_bench.tally import Tally
    from vaylix_bench.wires import Wire


_NOT_LEADER: Final = f"[{ErrorCode.NOT_LEADER.code}]"


class LoadConnection(asyncio.Protocol):
    """Sends pipelines and counts their replies.

    It sets `leader_lost` when its node closes it, or refuses a write as a follower.
    """

    def __init__(self, target: Target, tally: Tally, leader_lost: asyncio.Event) -> None:
        self.wire: Wire = (
            RespWire()
            if target.protocol == "resp"
            else Vtp2Wire(is_default_password=target.is_default_password)
        )
        self._leader_lost = leader_lost
        loop = asyncio.get_running_loop()
        self.is_ready: asyncio.Future[None] = loop.create_future()
        self._target = target
        self._tally = tally
        self._transport: asyncio.Transport | None = None
        self._input = bytearray()
        # For each inflight pipeline: replies outstanding, number of requests, start time.
        self._waiting: list[tuple[int, int, float]] = []
        self._idle: asyncio.Future[None] | None = None
        self._next: Callable[[], None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        # The transports of uvloop have the interface, but not the base class.
        self._transport = transport = cast("asyncio.Transport", transport)
        transport.write(self.wire.greeting(self._target.username, self._target.password))

    def data_received(self, data: bytes) -> None:
        """Count replies."""
        if not self.is_ready.done():
            self._continue_handshake(data)
            return
        self._input += data
        answered = self.wire.count(self._input)
        if not answered.replies:
            return
        if answered.failed:
            error = self.wire.explain(bytes(self._input[: answered.end]))
            self._tally.note_error(error)
            if error.startswith(_NOT_LEADER):
                self._leader_lost.set()
        del self._input[: answered.end]
        self._tally.failed += answered.failed
        self._tally.completed += answered.replies - answered.failed
        self._record_replies(answered.replies)

    def _continue_handshake(self, data: bytes) -> None:
        assert self._transport is not None
        try:
            if self.wire.is_welcome(data, self._transport.write):
                self.is_ready.set_result(None)
        except ConnectionError as error:
            self._fail_handshake(error)

    def _fail_handshake(self, error: Exception) -> None:
        is_plaintext = self._target.tls is None and self._target.socket_path is None
        if is_plaintext and isinstance(self.wire, Vtp2Wire) and not self.wire.has_hello:
            error = ConnectionError(f"{error}; {TLS_HINT}: use --tls, or ssl=true in the URL")
        self.is_ready.set_exception(error)

    def _record_replies(self, count: int) -> None:
        now, waiting = time.perf_counter(), self._waiting
        while count and waiting:
            missing, size, started = waiting[0]
            if missing > count:
                waiting[0] = (missing - count, size, started)
                return
            count -= missing
            del waiting[0]
            self._tally.latencies.add(now - started, size)
        if not waiting:
            if self._next is not None:
                self._next()
            if not self._waiting:
                self._wake()

    def _wake(self) -> None:
        if self._idle is not None and not self._idle.done():
            self._idle.set_result(None)

    def connection_lost(self, exc: Exception | None) -> None:
        """Count what is missing as failed."""
        lost = exc or ConnectionError("the server has closed the connection")
        if not self.is_ready.done():
            self._fail_handshake(lost)
        self._leader_lost.set()
        self.give_up(str(lost))

    def give_up(self, why: str) -> None:
        """Count the requests without a reply as failed."""
        if self._waiting:
            self._tally.failed += sum(missing for missing, _, _ in self._waiting)
            self._tally.note_error(why)
            self._waiting.clear()
        self._next = None
        self._wake()

    def start(self, batches: Iterator[bytes], depth: int, end: float) -> None:
        """Send one pipeline after the other until the time is over."""

        def send_next() -> None:
            now = time.perf_counter()
            if now < end:
                self.send(next(batches), depth, now)

        self._next = send_next
        send_next()

    def send(self, data: bytes, count: int, started: float) -> None:
        """Send a pipeline of `count` requests; on a lost connection they fail."""
        assert self._transport is not None
        if self._transport.is_closing():
            self._tally.failed += count
            return
        self._waiting.append((count, count, started))
        self._transport.write(data)

    @property
    def unanswered(self) -> int:
        """Pipelines whose replies are not all there."""
        return len(self._waiting)

    def stop(self) -> None:
        """Start no further pipeline."""
        self._next = None

    async def answered(self) -> None:
        """Return when all replies are there, or the connection is lost."""
        if self._waiting:
            self._idle = asyncio.get_running_loop().create_future()
            try:
                await self._idle
            finally:
                self._idle = None

    def close(self) -> None:
        """Close the connection. Requests without a reply are not counted."""
        self._waiting.clear()
        self.is_ready.cancel()
        if self._transport is not None:
            self._transport.abort()
