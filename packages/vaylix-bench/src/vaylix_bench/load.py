"""Runs a plan: seeds keys, opens all connections, and keeps them busy until the time is over."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from vaylix_bench.batches import batches
from vaylix_bench.connection import LoadConnection
from vaylix_bench.flows import run_flows
from vaylix_bench.leader import Leader
from vaylix_bench.plan import Plan, Target, Workload
from vaylix_bench.report import Report
from vaylix_bench.sharing import refuse_foreign_keys
from vaylix_bench.tally import Tally
from vaylix_bench.wires import Operation, RespWire, Vtp2Wire
from vaylix_client import ClientError, ConnectError, connect

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence


_CONNECT_SECONDS: Final = 10.0
_PAUSE_SECONDS: Final = 0.1
_REPLY_TIMEOUT_SECONDS: Final = 30.0
# After this time without any reply, the other nodes are asked who leads.
_SILENCE_SECONDS: Final = 2.0
# With a fixed rate: the limit on inflight operations, and the polling interval.
_INFLIGHT_MAX: Final = 16_384
_TICK_SECONDS: Final = 0.001


async def run(
    plan: Plan,
    target: Target,
    progress: Callable[[float], None] | None = None,
    *,
    stop: asyncio.Event | None = None,
) -> Report:
    """Send the load that `plan` describes to the server `target`, and return the measurements.

    `progress` is called with the elapsed seconds, once a second.

    Setting `stop` ends the run at once, with a report of what was answered until then. Raises
    OSError or `ClientError` when the server cannot be reached or refuses the login, and
    `SharedServerError` when `backup-restore` finds keys of others.
    """
    tally, leader, stop = Tally(), Leader(target), stop or asyncio.Event()
    await _first_of(_load(plan, leader, tally, progress), stop.wait())
    seconds = 0.0 if tally.started_at is None else time.perf_counter() - tally.started_at
    return Report(
        plan=plan,
        address=target.address,
        completed=tally.completed,
        failed=tally.failed,
        latencies=tally.latencies.summary(),
        errors=tuple(tally.errors),
        leader=leader.moved_to,
        interrupted_after_seconds=round(seconds, 3) if stop.is_set() else None,
    )


async def _first_of(*coroutines: Coroutine[None, None, object]) -> None:
    """Run all until one of them ends; raise what it raises."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in done:
        task.result()


async def _load(
    plan: Plan, leader: Leader, tally: Tally, progress: Callable[[float], None] | None
) -> None:
    if leader.target.other_hosts:
        await leader.find()
    else:
        # Waits for a server that is starting, and tries a wrong password only once.
        (await _open(leader.target, Tally(), asyncio.Event())).close()
        # Reads alone may be meant for a follower.
        if plan.seed_keys or plan.workload not in {Workload.GET, Workload.PING}:
            await leader.check_role()
    if plan.workload is Workload.BACKUP_RESTORE:
        async with await connect(leader.url, **leader.options) as client:
            async for key in client.scan(count=1000):
                refuse_foreign_keys([key])
    await _seed(plan, leader.target)
    ticking = asyncio.create_task(_report_progress(progress, plan.duration_seconds))
    try:
        if plan.workload.is_plain:
            await _Pipelines(plan, leader, tally).run()
        else:
            await run_flows(plan, leader, tally)
    finally:
        ticking.cancel()


async def _report_progress(progress: Callable[[float], None] | None, seconds: int) -> None:
    for passed in range(seconds):
        if progress is not None:
            progress(passed)
        await asyncio.sleep(1)


async def _seed(plan: Plan, target: Target) -> None:
    """Write the keys that are there before the run; any error ends it."""
    if not plan.seed_keys:
        return
    value = b"x" * plan.value_size
    tally = Tally()
    connection = await _open(target, tally, asyncio.Event())
    try:
        for start in range(0, plan.seed_keys, 256):
            numbers = range(start, min(start + 256, plan.seed_keys))
            operations = [Operation(b"seed-%06d" % number, value) for number in numbers]
            connection.send(connection.wire.encode(operations), len(numbers), time.perf_counter())
            await _drain([connection], _REPLY_TIMEOUT_SECONDS)
            if tally.failed:
                why = tally.errors[0] if tally.errors else "the connection was lost"
                raise ConnectionError(f"the keys could not be written: {why}")
    finally:
        connection.close()


class _Pipelines:
    """The load of single requests. When the leader is lost, all connections move to the next."""

    def __init__(self, plan: Plan, leader: Leader, tally: Tally) -> None:
        self._plan, self._leader, self._tally = plan, leader, tally
        self._batches = batches(
            plan, RespWire() if leader.target.protocol == "resp" else Vtp2Wire()
        )
        self._connections: list[LoadConnection] = []
        self._leader_lost = asyncio.Event()
        self._end = 0.0
        # With a fixed rate: when the next pipeline should start, also during an election.
        self._due = 0.0

    async def run(self) -> None:
        """Send until the time is over."""
        try:
            await self._connect()
            self._due = self._tally.start()
            self._end = self._due + self._plan.duration_seconds
            while True:
                await _first_of(self._send(), self._watch_leader())
                if time.perf_counter() >= self._end:
                    await _drain(self._connections, _REPLY_TIMEOUT_SECONDS)
                    return
                await _drain(self._connections, _SILENCE_SECONDS)
                if not await self._reconnect():
                    return
        finally:
            self._close()

    async def _connect(self) -> None:
        self._leader_lost = lost = asyncio.Event()
        for _ in range(self._plan.connections):
            self._connections.append(await _open(self._leader.target, self._tally, lost))

    def _close(self) -> None:
        while self._connections:
            self._connections.pop().close()

    async def _reconnect(self) -> bool:
        """Return whether a leader was reached before the end; else count the rest as failed."""
        why = "no leader was reached before the end of the run"
        with suppress(TimeoutError):
            async with asyncio.timeout(self._end - time.perf_counter()):
                while True:
                    self._close()
                    await asyncio.sleep(_PAUSE_SECONDS)
                    try:
                        await self._leader.find()
                        await self._connect()
                    except (ConnectError, OSError) as error:
                        self._tally.note_error(str(error) or why)
                    except ClientError as error:
                        # Repeating a refused login would lock the user out.
                        why = str(error)
                        break
                    else:
                        return True
        self._tally.failed += max(1, int((self._end - self._due) * (self._plan.rate or 0)))
        self._tally.note_error(why)
        return False

    async def _watch_leader(self) -> None:
        """Return when the load has to move."""
        if not self._leader.can_move:
            await asyncio.Event().wait()
        await _first_of(self._leader_lost.wait(), self._until_replaced())

    async def _until_replaced(self) -> None:
        """Return when a leader that does not answer has a successor."""
        while True:
            before = self._tally.completed + self._tally.failed
            await asyncio.sleep(_SILENCE_SECONDS)
            if self._leader.is_cluster and self._tally.completed + self._tally.failed == before:
                try:
                    if await self._leader.find():
                        return
                except ConnectError:
                    continue
                except ClientError:
                    return

    async def _send(self) -> None:
        if self._plan.rate is not None:
            await self._send_at_rate(self._plan.rate)
            return
        for connection in self._connections:
            connection.start(self._batches, self._plan.pipeline_depth, self._end)
        # Timers can fire early by the resolution of the loop's clock.
        while (left := self._end - time.perf_counter()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(left)

    async def _send_at_rate(self, rate: int) -> None:
        """Start operations on schedule, round robin; latencies include the time spent queued.

        Inflight operations are limited (backpressure). Operations that are still queued at the end
        are not sent, so with a slow server the reported rate stays below the target.
        """
        connections = self._connections
        depth, count = self._plan.pipeline_depth, len(connections)
        most = max(1, _INFLIGHT_MAX // (depth * count))
        interval, number = depth / rate, 0
        while (now := time.perf_counter()) < self._end:
            while self._due <= now and connections[number % count].unanswered < most:
                connections[number % count].send(next(self._batches), depth, self._due)
                self._due += interval
                number += 1
            ahead = self._due - now
            await asyncio.sleep(_TICK_SECONDS if ahead <= 0 else min(ahead, _TICK_SECONDS))


async def _drain(connections: Sequence[LoadConnection], seconds: float) -> None:
    """Wait for the replies that are missing; those that do not come count as failed."""
    for connection in connections:
        connection.stop()
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            for connection in connections:
                await connection.answered()
    for connection in connections:
        connection.give_up(f"no reply within {seconds:g} s")


async def _open(target: Target, tally: Tally, leader_lost: asyncio.Event) -> LoadConnection:
    """Connect and log in; a server that is just starting gets ten seconds."""
    end = time.perf_counter() + _CONNECT_SECONDS
    while True:
        connection = LoadConnection(target, tally, leader_lost)
        try:
            await _dial(target, connection)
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


async def _dial(target: Target, connection: LoadConnection) -> None:
    loop = asyncio.get_running_loop()
    if target.socket_path is not None:
        await loop.create_unix_connection(lambda: connection, target.socket_path)
        return
    name = None if target.tls is None else target.tls_name or target.host
    await loop.create_connection(
        lambda: connection, target.host, target.port, ssl=target.tls, server_hostname=name
    )
