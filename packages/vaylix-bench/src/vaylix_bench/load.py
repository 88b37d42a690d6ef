"""Runs a plan: seeds keys, opens all connections, and keeps them busy until the time is over."""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final, cast

from vaylix_bench.flows import run_flows
from vaylix_bench.plan import Plan, Target, Workload
from vaylix_bench.report import Report
from vaylix_bench.tally import Tally
from vaylix_bench.wires import Operation, RespWire, Vtp2Wire

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from vaylix_bench.wires import Wire

__all__ = ["run"]

_SEED: Final = 0x5EED
# Limits on the requests that are encoded before a run and then reused.
_ENCODED_OPERATIONS: Final = 32_768
_ENCODED_BYTES: Final = 64 * 1024 * 1024
_CONNECT_SECONDS: Final = 10.0
_PAUSE_SECONDS: Final = 0.1
_REPLY_TIMEOUT_SECONDS: Final = 30.0
_GET_SHARE: Final = 0.7
# With a fixed rate: the limit on inflight operations, and the polling interval.
_INFLIGHT_MAX: Final = 16_384
_TICK_SECONDS: Final = 0.001


async def run(
    plan: Plan, target: Target, progress: Callable[[float], None] | None = None
) -> Report:
    """Run a plan. `progress` is called with the elapsed seconds, once a second.

    Raises OSError when the server cannot be reached or refuses the login.
    """
    await _seed(plan, target)
    tally = Tally()
    ticking = asyncio.create_task(_report_progress(progress, plan.duration_seconds))
    try:
        if plan.workload.is_plain:
            await _run_pipelines(plan, target, tally)
        else:
            await run_flows(plan, target, tally)
    finally:
        ticking.cancel()
    return Report(
        plan=plan,
        address=target.address,
        completed=tally.completed,
        failed=tally.failed,
        latencies=tally.latencies.summary(),
        errors=tuple(tally.errors),
    )


async def _report_progress(progress: Callable[[float], None] | None, seconds: int) -> None:
    for passed in range(seconds):
        if progress is not None:
            progress(passed)
        await asyncio.sleep(1)


async def _seed(plan: Plan, target: Target) -> None:
    """Write the keys that are there before the run; any error ends it."""
    value = b"x" * plan.value_size
    tally = Tally()
    connection = await _open(target, tally)
    for start in range(0, plan.seed_keys, 256):
        numbers = range(start, min(start + 256, plan.seed_keys))
        operations = [Operation(b"seed-%06d" % number, value) for number in numbers]
        connection.send(connection.wire.encode(operations), len(operations), time.perf_counter())
        await connection.answered()
    connection.close()
    if tally.failed:
        raise ConnectionError(f"the keys could not be written: {tally.errors[0]}")


async def _run_pipelines(plan: Plan, target: Target, tally: Tally) -> None:
    with ExitStack() as opened:
        connections = []
        for _ in range(plan.connections):
            connections.append(await _open(target, tally))
            opened.callback(connections[-1].close)
        batches = _encode(plan, connections[0].wire)
        end = time.perf_counter() + plan.duration_seconds
        if plan.rate is None:
            for number, connection in enumerate(connections):
                connection.start(batches, random.Random(_SEED + number), plan.pipeline_depth, end)  # noqa: S311
        else:
            await _send_at_rate(plan, connections, batches, end)
        for connection in connections:
            await connection.answered()


async def _send_at_rate(
    plan: Plan, connections: Sequence[_LoadConnection], batches: Sequence[bytes], end: float
) -> None:
    """Start operations on schedule, round robin; latencies include the time spent queued.

    Inflight operations are limited (backpressure). Operations that are still queued at the end are
    not sent, so with a slow server the reported rate stays below the target.
    """
    assert plan.rate is not None
    depth, count = plan.pipeline_depth, len(connections)
    most = max(1, _INFLIGHT_MAX // (depth * count))
    interval, due, number = depth / plan.rate, time.perf_counter(), 0
    while (now := time.perf_counter()) < end:
        while due <= now and connections[number % count].unanswered < most:
            connections[number % count].send(batches[number % len(batches)], depth, due)
            due += interval
            number += 1
        await asyncio.sleep(_TICK_SECONDS if due <= now else min(due - now, _TICK_SECONDS))


def _encode(plan: Plan, wire: Wire) -> list[bytes]:
    """Return pipelines of random operations."""
    draw = random.Random(_SEED)  # noqa: S311 - a workload that can be repeated
    value = b"v" * plan.value_size
    batches = []
    fitting = _ENCODED_BYTES // (plan.value_size + 1)
    for _ in range(max(1, min(_ENCODED_OPERATIONS, fitting) // plan.pipeline_depth)):
        operations = []
        for _ in range(plan.pipeline_depth):
            key = b"bench-%06d" % draw.randrange(plan.keyspace)
            is_get = plan.workload is Workload.GET or (
                plan.workload is Workload.MIXED and draw.random() < _GET_SHARE
            )
            if plan.workload is Workload.PING:
                operations.append(Operation())
            else:
                operations.append(Operation(key, None if is_get else value))
        batches.append(wire.encode(operations))
    return batches


async def _open(target: Target, tally: Tally) -> _LoadConnection:
    """Connect and log in; a server that is just starting gets ten seconds."""
    loop = asyncio.get_running_loop()
    end = time.perf_counter() + _CONNECT_SECONDS
    while True:
        connection = _LoadConnection(target, tally)
        try:
            await loop.create_connection(
                lambda connection=connection: connection,
                target.host,
                target.port,
                ssl=target.tls,
                server_hostname="localhost" if target.tls is not None else None,
            )
            async with asyncio.timeout(_CONNECT_SECONDS):
                await connection.is_ready
        except ConnectionRefusedError:
            if time.perf_counter() >= end:
                raise
            await asyncio.sleep(_PAUSE_SECONDS)
        except BaseException:
            connection.close()
            raise
        else:
            return connection


class _LoadConnection(asyncio.Protocol):
    """Sends pipelines and counts their replies."""

    def __init__(self, target: Target, tally: Tally) -> None:
        self.wire: Wire = RespWire() if target.protocol == "resp" else Vtp2Wire()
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
            self._tally.note_error(self.wire.explain(bytes(self._input[: answered.end])))
        del self._input[: answered.end]
        self._tally.failed += answered.failed
        self._tally.completed += answered.replies - answered.failed
        self._record_replies(answered.replies)

    def _continue_handshake(self, data: bytes) -> None:
        try:
            if self.wire.is_welcome(data):
                self.is_ready.set_result(None)
        except ConnectionError as error:
            self.is_ready.set_exception(error)
        else:
            assert self._transport is not None
            self._transport.write(self.wire.take_to_send())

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
            if not self._waiting and self._idle is not None:
                self._idle.set_result(None)
                self._idle = None

    def connection_lost(self, exc: Exception | None) -> None:
        """Count what is missing as failed."""
        lost = exc or ConnectionError("the server has closed the connection")
        if not self.is_ready.done():
            self.is_ready.set_exception(lost)
        if self._waiting:
            self._tally.failed += sum(missing for missing, _, _ in self._waiting)
            self._tally.note_error(str(lost))
            self._waiting.clear()
        self._next = None
        if self._idle is not None:
            self._idle.set_result(None)
            self._idle = None

    def start(self, batches: Sequence[bytes], draw: random.Random, depth: int, end: float) -> None:
        """Send one pipeline after the other until the time is over."""
        position, last = draw.randrange(len(batches)), len(batches)

        def send_next() -> None:
            nonlocal position
            now = time.perf_counter()
            if now < end:
                position = (position + 1) % last
                self.send(batches[position], depth, now)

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

    async def answered(self) -> None:
        """Return when all replies are there, or the connection is lost, or the wait times out."""
        if self._waiting:
            self._idle = asyncio.get_running_loop().create_future()
            async with asyncio.timeout(_REPLY_TIMEOUT_SECONDS):
                await self._idle

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.close()
